# shellcheck shell=bash
# For `scripts/build --quick`: says how far a build is, also where Cargo shows no progress bar.

# build_with_progress PACKAGE...: builds each package's binary of the same name.
build_with_progress() {
    local crates own dependencies
    crates=$(cargo tree "${@/#/--package=}" --edges normal,build --prefix none --no-dedupe | sort -u)
    # Only the workspace's crates have a path.
    own=$(grep -c ' (/' <<<"$crates")
    dependencies=$(($(grep -c . <<<"$crates") - own))

    cargo build --quiet "${@/#/--bin=}" --message-format json-render-diagnostics |
        report_progress "$own" "$dependencies"
}

# report_progress OWN DEPENDENCIES: reads Cargo's messages, and prints a line at every 5 %. The
# workspace's crates count for half, because they are fewer and take half of the time.
report_progress() {
    local own=$1 dependencies=$2 own_built=0 dependencies_built=0 reported=0 message package percent
    local -A is_built=()
    while read -r message; do
        [[ $message = *'"compiler-artifact"'* && $message != *'["custom-build"]'* ]] || continue
        package=${message#*'"package_id":"'}
        package=${package%%'"'*}
        [ -z "${is_built[$package]:-}" ] || continue
        is_built[$package]=yes

        case $package in
        path+*) own_built=$((own_built + 1)) ;;
        *) dependencies_built=$((dependencies_built + 1)) ;;
        esac
        percent=$((50 * own_built / own + 50 * dependencies_built / dependencies))
        if [[ $message = *'"fresh":false'* ]] && ((percent / 5 > reported / 5)); then
            printf '%3d %% after %d:%02d (%d of %d dependencies, %d of %d crates of knarr)\n' "$percent" \
                $((SECONDS / 60)) $((SECONDS % 60)) "$dependencies_built" "$dependencies" "$own_built" "$own"
            reported=$percent
        fi
    done
}
