# Adds p2pkv to an engine's image, which must have pip and run as root. From the top of the checkout:
#
#   docker build -f deploy/engine.Dockerfile -t vllm-with-p2pkv --build-arg ENGINE=IMAGE .
#
# `--build-arg UCX=true` adds the UCX of Debian or Ubuntu for RDMA, and needs Python's headers. Leave
# it out if the image has a UCX with headers of its own.
ARG ENGINE
FROM $ENGINE
ARG UCX=false
RUN [ "$UCX" = false ] || { apt-get update \
 && apt-get install -y --no-install-recommends libucx0 libucx-dev ibverbs-providers \
 && rm -rf /var/lib/apt/lists/*; }
COPY LICENSE README.md pyproject.toml setup.cfg setup.py /tmp/p2pkv/
COPY scripts/launch_node.sh /tmp/p2pkv/scripts/
COPY p2pkv /tmp/p2pkv/p2pkv/
# Some images have the engine in the system's Python.
RUN PIP_BREAK_SYSTEM_PACKAGES=1 python3 -m pip install --no-cache-dir /tmp/p2pkv \
 && rm -r /tmp/p2pkv \
 && { [ "$UCX" = false ] || python3 -c "import p2pkv._native._ucx"; }
