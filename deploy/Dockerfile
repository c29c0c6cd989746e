# A node and the commands. From the top of the checkout:
#
#   docker build -f deploy/Dockerfile -t p2pkv:0.13.0 .
#   docker build -f deploy/Dockerfile -t p2pkv:0.13.0-ucx --build-arg UCX=true .     (for RDMA)
FROM debian:trixie-slim AS base
RUN apt-get update \
 && apt-get install -y --no-install-recommends python3 \
 && rm -rf /var/lib/apt/lists/*

FROM base AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev libpython3-dev python3-pip
# The module for UCX needs only headers, so every image has it, and uses whichever UCX is added.
RUN cd /tmp && apt-get download libucx-dev && dpkg -x libucx-dev_*.deb /ucx
COPY LICENSE README.md pyproject.toml setup.cfg setup.py /src/
COPY scripts/launch_node.sh /src/scripts/
COPY p2pkv /src/p2pkv/
RUN python3 -m venv --without-pip /opt/p2pkv \
 && P2PKV_UCX_PREFIX=/ucx/usr pip --python /opt/p2pkv/bin/python install --no-cache-dir /src \
 && /opt/p2pkv/bin/python -c "import p2pkv._native._ucx"

FROM base
ARG UCX=false
RUN [ "$UCX" = false ] || { apt-get update \
 && apt-get install -y --no-install-recommends libucx0 ibverbs-providers \
 && rm -rf /var/lib/apt/lists/*; }
# A new volume on /etc/p2pkv takes over its owner, so that `p2pkv keys new` can write there.
RUN groupadd --gid 10001 p2pkv \
 && useradd --uid 10001 --gid 10001 --create-home --shell /usr/sbin/nologin p2pkv \
 && install -d -o p2pkv -g p2pkv /etc/p2pkv
COPY --from=build /opt/p2pkv /opt/p2pkv/
ENV PATH=/opt/p2pkv/bin:$PATH
ENV P2PKV_CONTROL_PORT=7400 P2PKV_DATA_PORT=7401 P2PKV_GOSSIP_PORT=7403 P2PKV_REPLICATION_PORT=7404 \
    P2PKV_HTTP_ADDRESS=0.0.0.0:7405 P2PKV_KEY_FILE=/etc/p2pkv/key
USER 10001:10001
EXPOSE 7400 7401 7403 7404 7405
# Process 1 would miss a SIGTERM while Python starts. The command unblocks it when it can handle it.
ENTRYPOINT ["env", "--block-signal=TERM", "p2pkv"]
CMD ["node"]
