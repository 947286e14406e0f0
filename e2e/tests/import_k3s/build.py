"""Builds a k3s server's directories in k3s's and kine's formats, from the values in values.json."""
import base64
import json
import os
import sqlite3
import subprocess
import sys
import time

os.chdir(sys.argv[1])
here = os.getcwd()


def run(line, data=b""):
    return subprocess.run(line, shell=True, input=data, check=True, stdout=subprocess.PIPE).stdout


def write(path, text):
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    with open(path, "w") as file:
        file.write(text)


# Separate CAs with SEC 1 keys, and an RSA key in PKCS #1 for tokens.
tls = f"{here}/k3s/server/tls"
os.makedirs(tls)
for name in ["server", "client"]:
    run(f"openssl ecparam -name prime256v1 -genkey -noout -out {tls}/{name}-ca.key")
    run(f"openssl req -x509 -key {tls}/{name}-ca.key -subj /CN=k3s-{name}-ca@1700000000 -days 3650"
        f" -addext keyUsage=critical,digitalSignature,keyEncipherment,keyCertSign -out {tls}/{name}-ca.crt")
run(f"openssl genrsa -traditional -out {tls}/service.key 2048")
run(f"openssl ecparam -name prime256v1 -genkey -noout -out {tls}/client-admin.key")
run(f"openssl req -key {tls}/client-admin.key -subj /O=system:masters/CN=system:admin -days 365"
    f" -CA {tls}/client-ca.crt -CAkey {tls}/client-ca.key -addext basicConstraints=CA:FALSE"
    f" -addext extendedKeyUsage=clientAuth -out {tls}/client-admin.crt")
write("etc/k3s/k3s.yaml", json.dumps({
    "apiVersion": "v1", "kind": "Config", "current-context": "default",
    "clusters": [{"name": "default", "cluster": {
        "server": "https://127.0.0.1:6443", "certificate-authority": f"{tls}/server-ca.crt"}}],
    "contexts": [{"name": "default", "context": {"cluster": "default", "user": "default"}}],
    "users": [{"name": "default", "user": {
        "client-certificate": f"{tls}/client-admin.crt", "client-key": f"{tls}/client-admin.key"}}]}))


def url_safe(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=")


now, issuer = int(time.time()), "https://kubernetes.default.svc.cluster.local"
claims = {"iss": issuer, "aud": ["k3s"], "iat": now, "nbf": now, "exp": now + 3600,
          "sub": "system:serviceaccount:default:robot",
          "kubernetes.io": {"namespace": "default", "serviceaccount": {"name": "robot", "uid": "robot"}}}
public = run(f"openssl rsa -in {tls}/service.key -pubout -outform DER 2>/dev/null")
header = {"alg": "RS256", "kid": url_safe(run("openssl dgst -sha256 -binary", public)).decode()}
signed = b".".join(url_safe(json.dumps(part).encode()) for part in [header, claims])
signature = url_safe(run(f"openssl dgst -sha256 -sign {tls}/service.key", signed))
write("robot-token", (signed + b"." + signature).decode())

key = os.urandom(32)
write("k3s/server/cred/encryption-config.json", json.dumps({
    "kind": "EncryptionConfiguration", "apiVersion": "apiserver.config.k8s.io/v1",
    "resources": [{"resources": ["secrets"], "providers": [
        {"aescbc": {"keys": [{"name": "aescbckey", "secret": base64.b64encode(key).decode()}]}},
        {"identity": {}}]}]}))
write("k3s/server/audit.yaml", "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata}]}")
write("etc/k3s/config.yaml", f"""data-dir: {here}/k3s
token: hunter2
secrets-encryption: true
write-kubeconfig: {here}/etc/k3s/k3s.yaml
log: {here}/k3s/k3s.log
kube-apiserver-arg:
- audit-policy-file={here}/k3s/server/audit.yaml
- audit-log-path={here}/k3s/server/logs/audit.log
""")
write("etc/k3s/registries.yaml", "mirrors: {docker.io: {endpoint: ['http://127.0.0.1:1']}}")
write("k3s/server/manifests/own.yaml", "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: own}")
write("k3s/server/manifests/coredns.yaml", "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: coredns}")
write("k3s/agent/pod-manifests/static.yaml", "apiVersion: v1\nkind: Pod\nmetadata: {name: static}")
write("k3s/storage/pvc-claim_default_data/orders", "42")

os.makedirs("k3s/server/db")
db = sqlite3.connect("k3s/server/db/state.db", isolation_level=None)
db.executescript("""PRAGMA journal_mode=WAL;
    CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name INTEGER, created INTEGER,
        deleted INTEGER, create_revision INTEGER, prev_revision INTEGER, lease INTEGER,
        value BLOB, old_value BLOB)""")


def append(name, value, deleted=0):
    db.execute("INSERT INTO kine VALUES (NULL, ?, ?, ?, 0, 0, 0, ?, NULL)", (name, 1 - deleted, deleted, value))


append("compact_rev_key", b"")
append("/registry/health", b'{"health":"true"}')
append("/bootstrap/0123456789ab", os.urandom(9000))
for name, value in json.load(open("values.json")).items():
    value = bytes(value)
    if name.startswith("/registry/secrets/"):
        iv = os.urandom(16)
        sealed = run(f"openssl enc -aes-256-cbc -K {key.hex()} -iv {iv.hex()}", value)
        value = b"k8s:enc:aescbc:v1:aescbckey:" + iv + sealed
    append(name, value)
db.execute("PRAGMA wal_checkpoint")
append("/registry/configmaps/default/deleted", None, deleted=1)
# As when k3s is stopped: the last writes are only in the WAL.
os._exit(0)
