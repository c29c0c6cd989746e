# What .ci/run and `scripts/test --all` share. Sourced by them, in bash; not run by itself.
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
cd "$root"

export P2PKV_TEST_EXTRAS=test,ucx,lint,test-extras,docs
venv=$(venv_of test)
bin=$venv/bin

# part COMMAND...: runs it, and says how long it took.
part() {
    local began=$SECONDS
    "$@"
    say "== $*: $((SECONDS - began)) s"
}

# two_at_a_time FUNCTION...: two workers each take the next function that has not been started. All
# functions run, and any failure is fatal at the end. The second worker's output follows the first's.
two_at_a_time() {
    local state name failed=()
    state=$(mktemp -d)
    # A pipeline keeps both in the foreground. A background job and its children would ignore SIGINT.
    run_unclaimed "$state" "$@" >"$state/log" 2>&1 | run_unclaimed "$state" "$@"
    cat "$state/log"
    for name in "$@"; do
        [ -e "$state/$name/passed" ] || failed+=("$name")
    done
    rm -r "$state"
    ((${#failed[@]} == 0)) || die "failed: ${failed[*]}"
}

# run_unclaimed DIR FUNCTION...: one worker of two_at_a_time.
run_unclaimed() {
    local name
    trap 'exit 130' INT # pytest exits normally at SIGINT, after which bash would continue.
    set +e # In a condition, bash would ignore the failures of all but a function's last command.
    for name in "${@:2}"; do
        mkdir "$1/$name" 2>/dev/null || continue
        (
            set -e
            part "$name" </dev/null
        )
        (($? != 0)) || : >"$1/$name/passed"
    done
}

# if_possible WHAT COMMAND...: runs a command whose exit code 77 means that it cannot run here.
if_possible() {
    local status=0
    "${@:2}" || status=$?
    ((status == 77)) || return "$status"
    say "NOT RUN: $1"
    return "${status_if_not_run:-0}"
}

# Two runs of apt would fail on each other's lock, so this comes before anything else.
install_packages() {
    local python
    python=$(find_python)
    need_venv "$python"
    need_compiler "$python"
    if can_use_apt && ! type ip nft >/dev/null 2>&1; then
        (apt_install iproute2 nftables) || true # `suite` tells if it failed
    fi
    need_cpp_compiler
    if can_use_apt && [ ! -e /usr/include/openssl/sha.h ]; then
        apt_install libssl-dev # SGLang compiles its hash at the first use
    fi
}

prepare() {
    # pip builds in the checkout, so it takes turns with that of scripts/test-engines.
    {
        flock 9
        make_venv "$venv" "$P2PKV_TEST_EXTRAS"
    } 9<setup.py
    # A few tests of tensors need torch, which is too large for the README's test command.
    "$bin/python" -m pip install -qq --disable-pip-version-check --no-input --no-compile torch
    find_etcd "$venv"
}

fetch_helm() {
    PATH=$bin:$PATH command -v helm >/dev/null && return
    timeout 60 micromamba create -qy -p "$venv/helm" -c conda-forge kubernetes-helm >/dev/null &&
        ln -s "$venv/helm/bin/helm" "$bin"
}

# Fetches what is too large for the README's test command, which skips the tests that need it.
fetch_tools() {
    unpack_monitoring_tools "$venv" ||
        say "NOT RUN: the tests with Prometheus and Chromium, which cannot be had"
    fetch_helm || say "NOT RUN: the tests of the chart, which need helm or micromamba"
    scripts/test-rdma --fetch >/dev/null 2>&1 || true # the tests tell if it failed
}

lint() {
    "$bin/ruff" check .
    "$bin/ruff" format --check .
    "$bin/mypy"
}

docs() { PATH=$bin:$PATH NO_MKDOCS_2_WARNING=1 mkdocs "${@:-build}"; }

suite() {
    local why
    why=$("$bin/python" -m p2pkv.testing.isolation true 2>&1) ||
        say "NOT RUN: the tests with several hosts: $why"
    timeout -s INT -k 30 40m scripts/test # interrupted, pytest still tells what failed
}

sanitizers() { P2PKV_PYTHON=$bin/python scripts/test-sanitizers; }

upgrade() { if_possible "the tests with the previous release" scripts/test-upgrade -q "$@"; }

rdma() { if_possible "the tests over Soft-RoCE, whose guest cannot be had" scripts/test-rdma "$@"; }

transformers() {
    [ -d "$venv/transformers" ] ||
        "$bin/python" -m pip install -qq --disable-pip-version-check --no-input --no-compile \
            --target "$venv/transformers" transformers
    PYTHONPATH=$venv/transformers env -u PYTHONDONTWRITEBYTECODE \
        "$bin/python" -m pytest -q -m transformers tests/engines/test_transformers.py
}

fit() {
    part scripts/test-engines oldest -q
    part scripts/test-engines pinned-newest -q
}

# Without these choices, a seed of the combinations draws what it did when it found a hang.
first_choices=(chats=plain answers=short kill=no hang=no engine_pause=no weight_update=no)

# This has the settings under which release 0.9 hung. With two nodes, its hit rate does not repeat.
seed_that_hangs() { scripts/test-combinations oldest 8 --with "${first_choices[@]}"; }

# Seeds 49 and 6 have hung too. 120 guards the hits at new user messages and shared prefixes, 1278
# those at preemptions, and 1415 those after a recurrent model's answers.
known_combinations() {
    seed_that_hangs
    scripts/test-combinations oldest 8 --over-ideal 1.475 --with nodes=1 "${first_choices[@]}"
    scripts/test-combinations newest 49 --over-ideal 0.770 --with turns=short idle_bursts=no "${first_choices[@]}"
    scripts/test-combinations newest 6 --over-ideal 0.988 --with "${first_choices[@]}"
    scripts/test-combinations newest 120 --over-ideal 1.136
    scripts/test-combinations newest 1278 --over-ideal 1.220
    scripts/test-combinations newest 1415 --over-ideal 1.060
}
