#!/usr/bin/env bash
# Runs scripts/release on a stand-in binary, in two directories, and checks its files.
# shellcheck source=e2e/tests/package/fixture.sh
source "$(dirname "$0")/fixture.sh"
prepare_stand_ins
key=$(make_key release)
options=(--arch amd64 --binary "amd64=$PWD/stand-in" --key "$PWD/release.key")
first=$(checkout/scripts/release "${options[@]}")
second=$(
    umask 077
    git clone --quiet checkout another/directory
    # The step `source` is slow, so only the long test repeats it.
    install -D -t "second/v$version" "$first"/*-source.tar.gz
    export TZ=Asia/Tokyo TMPDIR=$PWD/another SSL_CERT_FILE=/dev/null
    another/directory/scripts/release --out second "${options[@]}" packages index
)
diff -r "$first" "$second"

minisign -V -q -P "$key" -m "$first/SHA256SUMS"
(cd "$first" && sha256sum --check --strict --quiet SHA256SUMS)
diff <(cut -c 67- "$first/SHA256SUMS") <(LC_ALL=C sort <<EOF
get.sh
knarr-$version-1.x86_64.rpm
knarr-$version-linux.oci.tar
knarr-$version-source.tar.gz
knarr_${version}_amd64.deb
$name.cdx.json
$name.glibc-source.tar
$name.oci.tar
$name.tar.gz
EOF
)

# Each package has the licence texts, also those of crates without a licence file.
mkdir deb image
tar -xzf "$first/$name.tar.gz"
dpkg -x "$first"/*.deb deb
rpm --root "$PWD/rpm" --install --nodeps --noscripts "$first"/*.rpm
skopeo --insecure-policy --override-arch amd64 copy --quiet \
    "oci-archive:$first/knarr-$version-linux.oci.tar" docker-archive:image.tar
tar -xOf image.tar --wildcards --no-wildcards-match-slash '*.tar' | tar -x -C image
for dir in deb/usr/share/doc rpm/usr/share/licenses image/usr/share/doc; do
    cmp "$name/THIRD-PARTY-LICENSES" $dir/knarr/THIRD-PARTY-LICENSES
done
for text in 'GNU LESSER GENERAL PUBLIC LICENSE' 'Mozilla Public License Version 2.0' \
    'The Rust Project Developers' 'Copyright (c) 2017 Clark Moody' 'Daan Leijen' \
    'Copyright (c) 2015 Chen Yuheng' "$name.glibc-source.tar"; do
    grep -qF "$text" "$name/THIRD-PARTY-LICENSES"
done
for component in pkg:cargo/tokio@ pkg:generic/aws-lc@ pkg:deb/debian/glibc@; do
    grep -qF "\"purl\": \"$component" "$first/$name.cdx.json"
done
license=$(rpm --query --package --queryformat '%{LICENSE}' "$first"/*.rpm)
[[ $license = *'WITH GCC-exception-3.1'*Unicode-DFS-2016* && $license != *MPL* ]]
refused '' grep -F pkg:cargo/proptest@ "$first/$name.cdx.json"
[ "$(grep -c 'BEGIN CERTIFICATE' image/etc/ssl/certs/ca-certificates.crt)" = \
    "$(find /usr/share/ca-certificates/mozilla -name '*.crt' | wc -l)" ]

# The source resolves its dependencies without Cargo's cache.
tar -xzf "$first/knarr-$version-source.tar.gz"
(cd "knarr-$version" && CARGO_HOME=$PWD/empty cargo tree --frozen --package knarr >/dev/null)

# With both architectures, the checksums cover all files, and the image index selects by platform.
both=$PWD/both/v$version
make_stand_in stand-in-arm64 arm64
checkout/scripts/package --binary "$PWD/stand-in-arm64" "$both" >/dev/null
mv "$both/knarr-$version-1".{x86_64,aarch64}.rpm
cp "$first"/* "$both/"
cp "$both/knarr-$version-linux"-{amd64,arm64}.glibc-source.tar
checkout/scripts/release --out both --key release.key index
(cd "$both" && diff <(sort SHA256SUMS) <(sha256sum get.sh knarr* | sort))
for arch in amd64 arm64; do
    [ "$(skopeo --override-arch $arch inspect --format '{{.Architecture}}' \
        "oci-archive:$both/knarr-$version-linux.oci.tar")" = $arch ]
done

release() { checkout/scripts/release --arch amd64 "$@"; }
[[ $(release --help) = *'scripts/release [OPTIONS]'* ]]
refused 'has a finished release' release --binary amd64=stand-in
refused 'is not statically linked' release --out other --binary amd64=/bin/sh
refused 'arm64.tar.gz is missing' release --arch arm64 index
release index 2>/dev/null
[ ! -e "$first/SHA256SUMS.minisig" ]
sed -i "s/$(git -C checkout rev-parse HEAD | cut -c -12)/another/" "$first/$name.cdx.json"
refused 'refusing to sign' release --key release.key index
touch "$first/stray"
refused 'stray is not part of a release' release index
touch checkout/uncommitted
refused 'differs from the commit' release index
