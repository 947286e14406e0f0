#!/usr/bin/env bash
# The mirror that scripts/debian-mirror selects. Needs a mount namespace of its own.
set -euo pipefail
script=$(dirname "$0")/../../../scripts/debian-mirror
expect() { diff <(echo "$1") <("$script"); }

mkdir -p apt/sources.list.d lists
mount --bind apt /etc/apt
echo "Dir::State::Lists \"$PWD/lists\"; Dir::Cache \"$PWD\";" >apt/apt.conf

# add_source URI ORIGIN: a source, with the index files that `apt-get update` would fetch.
add_source() {
    echo "deb [arch=amd64 trusted=yes] $1 stable main" >>apt/sources.list

    local path=${1#*:}
    path=${path#//}
    local prefix=lists/${path//\//_}_dists_stable
    printf 'Origin: %s\nLabel: %s\n' "$2" "$2" >"${prefix}_Release"
    touch "${prefix}_main_binary-amd64_Packages"
}

add_source mirror+file:/etc/apt/mirrors/debian.list Debian
add_source https://vendor.example/linux/debian Vendor
expect http://deb.debian.org/debian

add_source http://mirror.example/debian Debian
expect http://mirror.example/debian

# Before the first `apt-get update`, only the component tells a vendor's repository apart.
rm lists/*
sed -i '/vendor/s/main$/stable/' apt/sources.list
expect http://mirror.example/debian
