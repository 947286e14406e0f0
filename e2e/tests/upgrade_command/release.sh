#!/usr/bin/env bash
# Makes the release $2 in releases/v$2, and leaves its unpacked tarball there. Its binary is a script
# that reports this version, and otherwise runs the shell commands $3 and then the real binary $1.
# shellcheck source=e2e/tests/package/fixture.sh
source "$(dirname "$0")/../package/fixture.sh"
name=knarr-$2-linux-amd64
mkdir -p "releases/v$2/$name"/{man,completions}
cd "releases/v$2/$name"
cp "$repository"/scripts/packaging/{back-up.sh,install.sh,knarr.service} .
cp -r "$repository"/examples/hardened .
echo "# release $2" >>knarr.service
echo "$2" | tee completions/{knarr.bash,_knarr,knarr.fish} "man/knarr-$2.1" LICENSE NOTICE \
    >THIRD-PARTY-LICENSES
cat >knarr <<EOF
#!/bin/sh
if [ "\$1" = version ]; then
    "$1" "\$@" | sed 's/\(knarrVersion": "\)[^"]*/\1$2/'
    exit
fi
${3:-}
exec "$1" "\$@"
EOF
chmod +x knarr
cd ..
tar -czf "$name.tar.gz" "$name"
sha256sum "$name.tar.gz" >SHA256SUMS
