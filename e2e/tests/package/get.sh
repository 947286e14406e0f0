#!/usr/bin/env bash
# Tests get.sh against a loopback server, with stand-ins for knarr and systemctl. It mounts over the
# system's directories, so it needs namespaces of its own.
# shellcheck source=e2e/tests/package/fixture.sh
source "$(dirname "$0")/fixture.sh"
: "${E2E_INSIDE:?run this as an end-to-end test}"
prepare_stand_ins
key=$(make_key release) other_key=$(make_key other)
release=$(checkout/scripts/release --out good --arch amd64 --binary amd64=stand-in packages)
touch "$release/knarr-$version-source.tar.gz"
checkout/scripts/release --out good --arch amd64 --key release.key index >/dev/null

# variant NAME SCRIPT: a copy of the release, changed by the script.
variant() { cp -r good "$1" && (cd "$1/v$version" && eval "$2"); }
variant changed "echo >>$name.tar.gz"
variant short "truncate -s 1000 $name.tar.gz"
variant rehashed "echo >>$name.tar.gz; sha256sum $name.tar.gz >SHA256SUMS"
variant foreign 'minisign -S -s ../../other.key -m SHA256SUMS'
variant unsigned 'rm SHA256SUMS.minisig'
variant empty-signature ': >SHA256SUMS.minisig'
variant huge 'truncate -s 2M SHA256SUMS'
cp -r "good/v$version" good/v9.9.9

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
    -addext subjectAltName=IP:127.0.0.1 -keyout tls.key -out tls.crt 2>/dev/null
exec 3< <(exec python3 "$here/server.py" 2>server.log)
server=$!
trap 'kill $server' EXIT
read -r _ <&3

mkdir etc etc-work bin
mount -t overlay etc -o "lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/etc-work" /etc
mount -t tmpfs run /run
cat >bin/systemctl <<'EOF'
#!/bin/sh
[ "$1" != --quiet ] || shift
case $1 in
is-enabled) [ -e "/run/enabled/$2" ] ;;
enable) mkdir -p /run/enabled && : >"/run/enabled/$2" ;;
start | restart) echo "$*" >>/run/started && [ ! -e /run/failing ] ;;
esac
EOF
chmod +x bin/systemctl
# The tools of a machine that has OpenSSL and no minisign.
for tool in sh curl openssl sha256sum base64 tar gzip sed grep cut env printenv sort wc tail cmp id \
    uname mktemp mkdir rm mv cp ln chmod dirname timeout; do
    ln -s "$(command -v $tool)" bin/
done
with_minisign=PATH=$PWD/bin:$PATH prefix=$PWD/prefix
http=INSTALL_KNARR_URL=http://127.0.0.1:8080 https=INSTALL_KNARR_URL=https://127.0.0.1:8443

# Runs get.sh with these variables, from a pipe.
get() {
    head -c "${length:-1M}" "$release/get.sh" | env -i "PATH=$PWD/bin" "PREFIX=$prefix" \
        "CURL_CA_BUNDLE=$PWD/tls.crt" "$http/good" "INSTALL_KNARR_PUBLIC_KEY=$key" "$@" sh
}
# starts CALLS VARIABLE...: get.sh must succeed, and make these calls of systemctl.
starts() {
    : >/run/started
    get "${@:2}" >/dev/null
    diff <(echo "$1") <(paste -sd , /run/started)
}
forget_services() { rm -rf /run/enabled /etc/default/knarr*; }

refused 'no systemd runs here' get
mkdir -p /run/systemd/system
for verifier in "PATH=$PWD/bin" "$with_minisign"; do
    for variant in rehashed foreign empty-signature; do
        refused 'is not signed by the key' get "$verifier" "$http/$variant"
    done
    for wrong in "$other_key" invalid; do
        refused 'is not signed by the key' get "$verifier" "INSTALL_KNARR_PUBLIC_KEY=$wrong"
    done
done
refused 'does not match its checksum' get "$http/changed"
refused 'does not match its checksum' get "$http/short"
refused 'does not match its checksum' get "$https/changed" INSTALL_KNARR_PUBLIC_KEY=
refused "failed to download $name.tar.gz" get "$http/cut"
refused 'failed to download SHA256SUMS.minisig' get "$http/unsigned"
refused 'failed to download SHA256SUMS' get "$http/huge"
refused 'failed to download SHA256SUMS' get "$https/downgrade"
refused 'failed to download SHA256SUMS' get "$https/good" CURL_CA_BUNDLE=/etc/ssl/certs/ca-certificates.crt
refused 'failed to download SHA256SUMS' get INSTALL_KNARR_VERSION=9.9.8
refused 'does not list knarr-9.9.9' get INSTALL_KNARR_VERSION=9.9.9
refused 'plain HTTP needs' get INSTALL_KNARR_PUBLIC_KEY=
refused 'set INSTALL_KNARR_URL' get INSTALL_KNARR_URL=ftp://127.0.0.1
refused 'set INSTALL_KNARR_VERSION' get INSTALL_KNARR_VERSION=../1
refused 'expected up, server, agent or none' get INSTALL_KNARR_ROLE=worker
refused 'a token needs KNARR_SERVER' get KNARR_TOKEN=secret
refused 'is for an agent' get INSTALL_KNARR_ROLE=server KNARR_SERVER=https://127.0.0.1:6443
refused 'no effect' get INSTALL_KNARR_ROLE=none KNARR_SITE=a
refused 'would not see KNARR_DATA_DIR' get KNARR_DATA_DIR=/data
refused 'absolute path' get KNARR_TOKEN_FILE=token
refused 'absolute path' get PREFIX=relative
refused 'line break' get KNARR_SITE=$'a\nb'

# The script, cut off in the middle of each line and at each of its last bytes, runs nothing.
size=$(stat -c %s "$release/get.sh") requests=$(wc -l <server.log)
for cut in $(grep -b '' "$release/get.sh" | sed -n '/:{$/,$s/:.*//p' | head -n -1) \
    $(seq $((size - 40)) $((size - 6))); do
    length=$((cut + 4)) refused 'yntax error' get
done
[ "$(wc -l <server.log)" = "$requests" ]
[ -z "$(find "$prefix" etc -mindepth 1)" ]
[ ! -e /run/enabled ]

starts '' INSTALL_KNARR_ROLE=none "INSTALL_KNARR_URL=file://$PWD/good/"
cmp stand-in "$prefix/bin/knarr"
[ -s "$prefix/share/doc/knarr/THIRD-PARTY-LICENSES" ]
[ -s "$prefix/share/knarr/hardened/config.yaml" ]
refused 'no service is enabled' get
rm "$prefix/bin/knarr"
install -D <(echo 'server: https://127.0.0.1:6443') /etc/knarr/config.yaml
refused 'names a server' get
rm /etc/knarr/config.yaml
starts 'start knarr' "$with_minisign" "INSTALL_KNARR_VERSION=v$version"
[ "$(cat "$prefix/libexec/knarr/release-url")" = http://127.0.0.1:8080/good ]
[ -e /run/enabled/knarr ]
refused 'cannot run beside knarr' get KNARR_SERVER=https://127.0.0.1:6443
[ "$(cat "$prefix/libexec/knarr/release-public-key")" = "$key" ]
refused 'is not signed by the key' get "$https/foreign" INSTALL_KNARR_PUBLIC_KEY=
refused 'failed to download SHA256SUMS.minisig' get "$https/unsigned" INSTALL_KNARR_PUBLIC_KEY=
rm "$prefix/libexec/knarr/release-public-key"
get "$https/unsigned" INSTALL_KNARR_PUBLIC_KEY= 2>&1 | grep 'only the checksum is verified'

forget_services
agent=(KNARR_SERVER=https://127.0.0.1:6443 "KNARR_TOKEN=a'b\"c\$d\\e")
starts 'restart knarr-agent' "${agent[@]}"
starts 'start knarr-agent' "${agent[@]}"
starts 'start knarr-agent'
printf 'HTTPS_PROXY=kept' >>/etc/default/knarr-agent
starts 'restart knarr-agent' KNARR_SERVER=https://127.0.0.2:6443
[ "$(stat -c %a /etc/default/knarr-agent)" = 600 ]
diff - /etc/default/knarr-agent <<'EOF'
KNARR_TOKEN="a'b\"c\$d\\e"
HTTPS_PROXY=kept
KNARR_SERVER="https://127.0.0.2:6443"
EOF
starts 'restart knarr-agent' KNARR_TOKEN_FILE=/etc/knarr/token
[ "$(grep TOKEN /etc/default/knarr-agent)" = 'KNARR_TOKEN_FILE="/etc/knarr/token"' ]
refused 'not both' get KNARR_TOKEN=secret KNARR_TOKEN_FILE=/etc/knarr/token
starts 'restart knarr-server' INSTALL_KNARR_ROLE=server KNARR_SITE=a
starts 'start knarr-server,start knarr-agent'
refused 'select one with INSTALL_KNARR_ROLE' get KNARR_SITE=b
touch /run/failing
refused 'knarr-server is not ready' get
[ -z "$(find "$prefix" -name '.knarr-download*')" ]
PREFIX=$prefix env "$with_minisign" "$prefix/bin/knarr-uninstall" --purge
[ -z "$(find "$prefix" /etc/default -name '*knarr*')" ]

mkdir usr-bin usr-bin-work
cp stand-in usr-bin/knarr
mount -t overlay bin -o "lowerdir=/usr/bin,upperdir=$PWD/usr-bin,workdir=$PWD/usr-bin-work" /usr/bin
ln -s /bin/true bin/dpkg-query
refused 'a package owns /usr/bin/knarr' get
