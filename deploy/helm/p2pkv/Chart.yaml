apiVersion: v2
name: p2pkv
description: A p2pkv node on each GPU host. Needs an etcd, and a Secret with the cluster's key.
version: 0.4.0
appVersion: 0.4.0
