# shellcheck shell=bash
# Selects the steps of `.ci/run`, runs them, and lists the checks that they have skipped.

export CARGO_TERM_COLOR=never
# A build that is never repeated gains nothing from this.
[ "${CI:-}" != true ] || export CARGO_INCREMENTAL=0
target=${CARGO_TARGET_DIR:-target}

notes=$(mktemp -d)
trap 'jobs -pr | xargs kill 2>/dev/null || true; rm -rf "$notes"' EXIT

steps_of() { declare -f "$@" | awk '$1 == "step" { print $2 }'; }

select_steps() { # ARGUMENT...
    local name all
    all=$(steps_of each_change each_release | xargs)
    selected=
    may_install=${CI:-false}
    for name in "$@"; do
        case $name in
        --install) may_install=true ;;
        quick) selected+=" components fmt clippy test sim regions repairs" ;;
        full) selected+=" $all" ;;
        *)
            if [[ " $all " != *" $name "* ]]; then
                echo "there is no step \"$name\". Use quick, full, or some of: $all" >&2
                exit 2
            fi
            selected+=" $name"
            ;;
        esac
    done
    selected=${selected:-$(steps_of each_change | xargs)}
}

is_selected() { [[ " $selected " == *" $1 "* ]]; }

step() { # NAME COMMAND...: runs the command and says how long it took
    local name=$1 start=$SECONDS
    shift
    is_selected "$name" || return 0
    current=$name
    echo "==> $name: $*"
    "$@"
    echo "<== $name: $((SECONDS - start)) s"
}

skip() { # WHY: notes that the current step leaves out a check
    echo "$current: $1" | tee -a "$notes/skipped"
}

noting_skips() { # PATTERN COMMAND...: runs a command that reports its skipped checks with this pattern
    local pattern=$1 notice
    shift
    "$@" 2>&1 | tee "$notes/output"
    while read -r notice; do skip "$notice"; done < <(grep -ao "$pattern" "$notes/output" | sort -u)
}

summarize() {
    if [ -s "$notes/skipped" ]; then
        echo "Passed in $SECONDS s, but these checks were skipped:"
        sed 's/^/    /' "$notes/skipped"
    else
        echo "Passed in $SECONDS s, and the steps that ran skipped nothing."
    fi
}
