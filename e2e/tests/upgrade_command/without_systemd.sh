#!/usr/bin/env bash
# Tests `knarr upgrade` of the installation in ./prefix, a copy of the binary $1, against a loopback
# server.
# shellcheck source=e2e/tests/package/fixture.sh
source "$(dirname "$0")/../package/fixture.sh"
: "${E2E_INSIDE:?run this as an end-to-end test}"
real=$1 name=knarr-9.0.0-linux-amd64 own=$PWD/prefix/libexec/knarr
key=$(make_key release) other_key=$(make_key other)
# shellcheck disable=SC2016
"$here/release.sh" "$real" 9.0.0 '[ "$1" != backup ] || kill -HUP $PPID'
"$here/release.sh" "$real" 0.0.1
# shellcheck disable=SC2016
"$here/release.sh" "$real" 9.0.1 '[ "$1" != check ] || { echo unusable state >&2; exit 1; }'
for list in releases/*/SHA256SUMS; do minisign -S -s release.key -m "$list"; done
mv releases good

# variant NAME SCRIPT: a copy of the releases, with 9.0.0 changed by the script.
variant() { cp -r good "$1" && (cd "$1/v9.0.0" && eval "$2"); }
variant changed "echo >>$name.tar.gz"
variant rehashed "echo >>$name.tar.gz; sha256sum $name.tar.gz >SHA256SUMS"
variant unsigned 'rm SHA256SUMS.minisig'
variant huge 'truncate -s 2M SHA256SUMS'
variant replayed 'cp ../v0.0.1/SHA256SUMS* .'
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
    -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE \
    -keyout tls.key -out tls.crt 2>/dev/null
exec 3< <(exec python3 "$here/../package/server.py" 2>server.log)
server=$!
trap 'kill $server' EXIT
read -r _ <&3

export HOME=$PWD SSL_CERT_FILE=$PWD/tls.crt NO_PROXY=127.0.0.1
http=http://127.0.0.1:8080 https=https://127.0.0.1:8443
upgrade() { prefix/bin/knarr upgrade "$@"; }
from() { upgrade --to 9.0.0 --release-url "$@"; }
# prints TEXT COMMAND...: the command must succeed, and print the text.
prints() {
    if "${@:2}" >output 2>&1 && grep -qF -- "$1" output; then return; fi
    cat output >&2
    return 1
}
# The installed files. The binary is too large to hash, and a rollback links it back.
files() {
    find prefix /etc/systemd/system -path '*/libexec' -prune -o -type f -print | sort |
        while read -r file; do
            if [ "$file" = prefix/bin/knarr ]; then stat -c %i "$file"; else cksum "$file"; fi
        done
}
before=$(files)

prints 'already installed' upgrade --to "v$version"
refused 'pass --release-url' upgrade --to 9.0.0
refused 'add --allow-downgrade' upgrade --to 0.0.1
refused 'no previous version' upgrade --rollback
refused 'plain HTTP needs' from $http/good
refused 'is not an installed binary' "$real" upgrade --to 9.0.0
refused 'another upgrade is running' flock "$own/lock" prefix/bin/knarr upgrade --to 9.0.0
[ "$(stat -c %a "$own/lock")" = 600 ]
KNARR_ALLOW_DOWNGRADE=true refused 'add --allow-downgrade' upgrade --to 0.0.1
refused 'no effect with --rollback' upgrade --rollback --release-url $http/good
refused 'no effect with --no-restart' upgrade --to 9.0.0 --no-restart --wait=1m
[ ! -s server.log ]
prints 'only the checksum' from $https/unsigned --dry-run
SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt refused 'certificate' from $https/good
refused 'without HTTPS' from $https/downgrade

# As get.sh records them.
mkdir -p "$own"
echo $http/good >"$own/release-url"
echo "$key" >"$own/release-public-key"
refused 'does not match its checksum' from $http/changed
refused 'is not signed by the key' from $http/rehashed
refused 'is not signed by the key' from $http/good --release-public-key "$other_key"
refused 'invalid public key' from $http/good --release-public-key invalid
INSTALL_KNARR_PUBLIC_KEY='' refused 'SHA256SUMS.minisig: 404' from $https/unsigned
refused 'does not list' from $http/replayed
refused 'larger than' from $http/huge
refused "failed to download $http/cut/v9.0.0/$name.tar.gz" from $http/cut
refused 'cannot take over: unusable state' upgrade --to 9.0.1
prints 'Verified the signature' from $http/downgrade --dry-run
prints 'Dry run' from "file://$PWD/good" --dry-run
prints 'Dry run' upgrade --to 0.0.1 --allow-downgrade --dry-run
refused 'or pass --sha256' upgrade --file "unsigned/v9.0.0/$name.tar.gz"
refused 'does not match' upgrade --file "good/v9.0.0/$name.tar.gz" --sha256 "$(printf %064d 0)"

# bad TEXT SCRIPT: the tarball that the script prints, from a copy of a good one's directory, has
# the right checksum and is refused.
bad() {
    rm -rf bad && mkdir bad && cp -r "good/v9.0.0/$name" bad/
    (cd bad && eval "$2") >bad.tar.gz
    refused "$1" upgrade --file bad.tar.gz --sha256 "$(sha256sum <bad.tar.gz | cut -c -64)"
}
bad 'is for arm64' "tar -cz --transform s/amd64/arm64/ $name"
bad 'contains version 9.0.0' "tar -cz --transform s/9.0.0/9.0.2/ $name"
bad 'does not run on this machine' "printf '\\177ELF' >$name/knarr; tar -cz $name"
bad 'unsafe path' "tar -czP --transform 's|/NOTICE|/../../../../escaped|' $name"
bad 'unsafe path' "tar -czP --transform 's|.*/NOTICE|/run/escaped|' $name"
bad 'not a regular file' "ln -s .. $name/link; tar -cz $name"
bad 'exceeds the limit' "truncate -s 3G $name/large; { tar -c $name/large || :; } | head -c 9k | gzip"
bad 'failed to unpack' "tar -cz $name | { head -c 2000 && cat >/dev/null; }"
[ -z "$(find . /run -name escaped)" ]

mkdir -p dpkg/info
printf 'Package: knarr\nStatus: install ok installed\nVersion: 1\nArchitecture: all\n' >dpkg/status
echo "$PWD/prefix/bin/knarr" >dpkg/info/knarr.list
DPKG_ADMINDIR=$PWD/dpkg refused 'dpkg -i' upgrade --to 9.0.0
mkdir rpm
echo "%_dbpath $PWD/rpm/db" >rpm/.rpmmacros
printf '%s\n' 'Name: knarr' 'Version: 1' 'Release: 1' 'Summary: test' 'License: test' \
    %description %files "%ghost $PWD/prefix/bin/knarr" >rpm/knarr.spec
HOME=$PWD/rpm rpmbuild -bb --quiet rpm/knarr.spec
HOME=$PWD/rpm rpm --install --justdb --nodeps rpm/rpmbuild/RPMS/*/*.rpm
HOME=$PWD/rpm refused 'rpm -U' upgrade --to 9.0.0
[ "$(files)" = "$before" ]
[ "$(ls "$own")" = $'lock\nrelease-public-key\nrelease-url' ]

# A file that cannot be replaced, after the binary has been.
mount --bind -o ro prefix/share/zsh prefix/share/zsh
refused "Rolled back to knarr $version" upgrade --to 9.0.0
umount prefix/share/zsh
[ "$(files)" = "$before" ]

# A server that systemd does not manage.
exec 4< <(exec prefix/bin/knarr server --bind-address 127.0.0.1 2>knarr.log)
knarr=$!
read -r _ <&4
refused 'add --no-restart' upgrade --to 9.0.0
ln -sf /dev/null /etc/systemd/system/knarr-agent.service
before=$(files)
(umask 077 && KNARR_VOLUMES_ONLY=true \
    prints 'Installed knarr 9.0.0' upgrade --file "good/v9.0.0/$name.tar.gz" --no-restart)
cmp prefix/bin/knarr "good/v9.0.0/$name/knarr"
[ "$(stat -c %a prefix/bin/knarr prefix/share/man/man1/knarr-9.0.0.1)" = $'755\n644' ]
grep -q 'release 9.0.0' /etc/systemd/system/knarr.service
[ -L /etc/systemd/system/knarr-agent.service ]
prints 'state at revision' \
    "$real" restore --check "/var/lib/knarr/backups/before-upgrade-from-$version"-*.knarr
kill $knarr
wait $knarr
prints "Rolled back to knarr $version" "$own/previous/knarr" upgrade --rollback
[ "$(files)" = "$before" ]

# Without install.sh's files, only the binary is replaced.
mv prefix/bin/knarr-uninstall .
prints 'and 0 other files' upgrade --to 9.0.0 --no-backup
cmp prefix/bin/knarr "good/v9.0.0/$name/knarr"
[ ! -e prefix/share/man/man1/knarr-9.0.0.1 ]

# The backup of 9.0.0 sends SIGHUP, as a lost SSH connection does.
prints 'Installed knarr 0.0.1' "$own/previous/knarr" upgrade --to 0.0.1 --allow-downgrade
"$real" restore --check /var/lib/knarr/backups/before-upgrade-from-9.0.0-*.knarr
