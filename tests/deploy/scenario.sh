# What all scenarios share; in_kube.sh and in_systemd.sh source it. A command that fails ends the
# scenario as failed.
set -Eeu
[[ ${LAB:-} ]] || { echo "run it with scripts/test-deploy $0" >&2; exit 2; }
# A subshell may be part of a condition, so only the scenario's own shell reports.
trap '((BASH_SUBSHELL)) || fail "failed: $BASH_COMMAND"' ERR
trap '(($? == 0)) || { set +e; trap - ERR; show_state >&2; }' EXIT

fail() { echo "$0:${BASH_LINENO[-2]}: $*" >&2; exit 1; }

within() {  # SECONDS COMMAND...: waits until the command succeeds.
    local end=$((SECONDS + $1))
    until "${@:2}" >/dev/null 2>&1; do
        ((SECONDS < end)) || fail "gave up after $1 s: ${*:2}"
        sleep 1
    done
}

expect() {  # WHAT FOUND OPERATOR WANTED: compares with an operator of `test`, and prints what it found.
    test "$2" "$3" "$4" || fail "$1: found '$2', but expected $3 '$4'"
    echo "   $1: $2"
}

says() { [[ $("${@:2}" 2>&1) =~ $1 ]]; }  # PATTERN COMMAND...
not() { ! "$@"; }
shm_mib() { on-host "$1" du -sm /dev/shm | cut -f1; }
node_pid() { on-host "$1" pgrep -f 'bin/p2pkv node'; }
values() { in_client python - "$@" <tests/deploy/values.py; }
settled() {  # Buckets move in waves, between which only the planner's queue shows that more will.
    says ' 0 moving.* 0 under-replicated' in_client p2pkv status &&
        not says '[0-9] to move' in_client p2pkv status --json
}

start_traffic() {  # COUNT: reads what `values fill COUNT` has stored, and overwrites other keys.
    : >"$LAB/traffic"
    in_client python -c "$(cat tests/deploy/values.py)" traffic "$1" >"$LAB/traffic" &
    traffic_job=$!
    within 180 test -s "$LAB/traffic"
}

stop_traffic() {  # [ERRORS [MISSES]]: allows this many. A wrong or stale value is never allowed.
    local rounds wrong errors misses
    in_client sh -c "kill $(head -n 1 "$LAB/traffic")"
    wait "$traffic_job"
    read -r rounds wrong errors misses < <(tail -n 1 "$LAB/traffic")
    echo "   rounds of traffic: $rounds"
    expect "wrong or stale values" "$wrong" = 0
    expect "failed calls" "$errors" -le "${1:-0}"
    expect "misses" "$misses" -le "${2:-0}"
}
