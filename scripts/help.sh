# Sourced first by the scripts in bash; not run by itself. If an argument is -h or --help, this prints
# the comment at the top of the script, calls its function more_help if it has one, and exits.

for argument in "$@"; do
    if [[ $argument == -h || $argument == --help ]]; then
        sed -n '1d; /^#/!q; s/^# \?//p' "$0"
        if declare -F more_help >/dev/null; then
            echo
            more_help
        fi
        exit 0
    fi
done
unset argument
