apiVersion: v2
name: p2pkv
description: A p2pkv node on each GPU host, with an etcd unless you bring your own.
version: 0.13.0
appVersion: 0.13.0
annotations:
  etcdImage: gcr.io/etcd-development/etcd:v3.6.16
