# Debian's etcd: good for a trial with one member. docs/operations.md names versions for production.
FROM debian:trixie-slim
RUN apt-get update \
 && apt-get install -y --no-install-recommends etcd-client etcd-server \
 && rm -rf /var/lib/apt/lists/*
USER etcd:etcd
ENTRYPOINT ["etcd"]
