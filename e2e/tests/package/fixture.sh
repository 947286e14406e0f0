# Sourced by the test scripts here, which run in an empty directory.
# shellcheck shell=bash disable=SC2034
set -euo pipefail
shopt -s inherit_errexit
here=$(dirname "$(realpath "$0")")
repository=$(realpath "$here/../../..")
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$repository/Cargo.toml")
name=knarr-$version-linux-amd64
unset "${!KNARR_@}"
trap 'echo "$0: failed in line $LINENO: $BASH_COMMAND" >&2' ERR

# refused TEXT COMMAND...: the command must fail, and print the text.
refused() {
    local text=$1 output
    shift
    if output=$("$@" 2>&1) || [[ $output != *"$text"* ]]; then
        printf 'expected a failure with "%s" from: %s\n%s\n' "$text" "$*" "$output" >&2
        return 1
    fi
}

# Makes the repository DIR, whose only commit is the working tree.
commit_working_tree() {
    git init --quiet "$1"
    git -C "$repository" ls-files -z --cached --others --exclude-standard |
        tar -C "$repository" --null --ignore-failed-read -T - -c | tar -x -C "$1"
    git -C "$1" -c core.compression=0 add --all
    git -C "$1" -c user.name=test -c user.email= -c commit.gpgsign=false -c gc.auto=0 \
        commit --quiet -m test
}

# make_stand_in FILE ARCH: a native binary that reports the architecture and the commit of `checkout`.
make_stand_in() {
    cc -static -s -o "$1" "$here/stand_in.c" "-DVERSION=\"$version\"" "-DARCH=\"$2\"" \
        "-DCOMMIT=\"$(git -C checkout rev-parse HEAD | cut -c -12)\""
}

# Makes `checkout`, a stand-in for its binary, and a cache with a stand-in for glibc's source.
prepare_stand_ins() {
    commit_working_tree checkout
    make_stand_in stand-in amd64
    export XDG_CACHE_HOME=$PWD/cache
    local glibc
    glibc=cache/knarr/glibc-source/$(dpkg-query -W -f '${source:Version}' libc6-dev:amd64)
    mkdir -p "$glibc"
    echo stand-in >"$glibc/glibc.dsc"
}

# Makes NAME.key and NAME.pub, and prints the public key.
make_key() {
    minisign -G -W -s "$1.key" -p "$1.pub" >/dev/null
    tail -n 1 "$1.pub"
}
