# Builds the container images. No registry is asked: Debian's packages stand in for its images.

build() {
    unshare --mount buildah --root "$LAB_CACHE/layers/root" --runroot "$LAB_CACHE/layers/run" \
        --storage-driver "${STORAGE_DRIVER:-overlay}" "$@"
}

make_base() { mmdebstrap --quiet --variant=minbase --format=tar trixie "$1"; }

load_base() {
    local built
    ! build inspect --type image debian:trixie-slim >/dev/null 2>&1 || return 0
    built=$(build from scratch)
    build add -q "$built" "$LAB_CACHE/base.tar" /
    build commit -q --rm "$built" debian:trixie-slim
}

run_dockerfile() {  # FILE NAME CHECKOUT [ARGUMENT...]
    local trust=()
    load_base
    if [[ ${PIP_CERT:-} ]]; then  # The build's pip trusts what the caller's does.
        printf '[global]\ncert = /run/pip.crt\n' >"$LAB_CACHE/pip.conf"
        trust=(-v "$PIP_CERT:/run/pip.crt:ro" -v "$LAB_CACHE/pip.conf:/etc/pip.conf:ro")
    fi
    build build -q --layers --isolation chroot --pull-never "${trust[@]}" -f "$1" -t "$2" "${@:4}" "$3"
}

make_pause() {  # The image that holds a pod's namespaces.
    local built
    built=$(build from scratch)
    echo 'int pause(void); int main(void) { for (;;) pause(); }' | cc -static -x c -o "$1" -
    build add -q "$built" "$1" /pause
    rm "$1"
    build config --entrypoint '["/pause"]' --user 65535:65535 "$built"
    build commit -q --rm "$built" "docker-archive:$1:pause:lab"
}

make_etcd() {  # Debian's etcd, laid out as in the image of its makers, which has no shell either.
    local built tree=$1.tree
    rm -rf "$tree"
    mmdebstrap --quiet --variant=extract --include=etcd-server,etcd-client trixie "$tree"
    built=$(build from scratch)
    build add -q "$built" "$tree"/usr/bin/etcd{,ctl,utl} /usr/local/bin/
    build add -q "$built" "$tree/usr/lib/x86_64-linux-gnu/libc.so.6" /usr/lib/x86_64-linux-gnu/
    build add -q "$built" "$tree/usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2" /lib64/
    rm -rf "$tree"
    build config --cmd /usr/local/bin/etcd --env PATH=/usr/local/bin "$built"
    build commit -q --rm "$built" "docker-archive:$1:etcd:lab"
}

make_compiled() {  # ARCHIVE [CHECKOUT [TAG]]: runs deploy/Dockerfile.
    local checkout=${2:-.} name=p2pkv:${3:-lab}
    run_dockerfile "$checkout/deploy/Dockerfile" "$name" "$checkout"
    build push -q "$name" "docker-archive:$1:$name"
}

make_image() {  # Replaces the modules in the compiled image, which takes seconds instead of minutes.
    local built
    built=$(build from -q "docker-archive:$LAB_CACHE/$compiled")
    build run --isolation chroot --user 0 -v "$PWD/p2pkv:/mnt:ro" "$built" sh -ec '
        cd /opt/p2pkv/lib/python3*/site-packages/p2pkv
        find . -name "*.py" -delete -o -name "*.pyc" -delete
        (cd /mnt; find . -name "*.py" -exec cp --parents -t "$OLDPWD" {} +)
        python -P -m compileall -q "$PWD"'
    build commit -q --rm "$built" "docker-archive:$1:p2pkv:lab"
}

prepare_image() {
    need buildah
    local inputs=(p2pkv deploy/Dockerfile pyproject.toml 'setup.*') compiled
    compiled=compiled-$(checksum "${inputs[@]}" ':!p2pkv/*.py')-$(checksum '*/_build.py' '*/_version.py').tar
    LAB_IMAGE=image-$(checksum "${inputs[@]}").tar
    export LAB_IMAGE
    once base.tar make_base
    once "$compiled" make_compiled
    once "$LAB_IMAGE" make_image
}

make_release() {  # The checkout of an earlier release, with its image in image.tar.
    mkdir "$1"
    git archive "$commit" | tar -xC "$1"
    make_compiled "$1/image.tar" "$1" "$version"
}

prepare_previous() {
    local release version commit
    for release in 0.4.0=8dee293 0.5.0=e05b62b 0.12.0=a719390; do
        version=${release%=*} commit=${release#*=}
        git cat-file -e "$commit^{commit}" || fail "commit $commit is needed: git fetch --unshallow"
        once "release-$version" make_release
    done
    export LAB_RELEASES=$LAB_CACHE LAB_PREVIOUS=$version
}
