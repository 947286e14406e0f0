# Writes the files that envtest puts into --cert-dir, and a client certificate. Also for the benchmark.
issue() {
    name=$1 subject=$2
    shift 2
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
        -keyout "$name.key" -out "$name.crt" -subj "$subject" "$@"
}
issue ca /CN=ca
issue client-cert-auth-ca /CN=clients
issue sa-signer /CN=signer
issue apiserver /CN=localhost -CA ca.crt -CAkey ca.key \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1
issue admin /CN=admin/O=system:masters -CA client-cert-auth-ca.crt -CAkey client-cert-auth-ca.key \
    -addext basicConstraints=CA:FALSE
