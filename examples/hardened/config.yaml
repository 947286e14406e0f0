# A hardened configuration for servers and agents. Each ignores the other's keys.
# Copy this directory to /etc/knarr/hardened, and link this file into /etc/knarr/config.yaml.d.

# Health checks of a load balancer then need credentials, or must test only the TCP port.
anonymous-auth: false

# The token in a Pod expires after an hour instead of a year. Current client libraries reload it.
service-account-extend-token-expiration: false

# The key is DATA_DIR/pki/encryption.json. Existing Secrets are encrypted when they are rewritten.
# Remove it if you set encryption-provider-config, which several running servers need instead.
secrets-encryption: true

audit-policy-file: /etc/knarr/hardened/audit-policy.yaml
audit-log-path: /var/log/knarr-audit.log

# Pods outside kube-system must meet the Pod Security Standard `restricted`.
admission-control-config-file: /etc/knarr/hardened/admission.yaml

# Add AlwaysPullImages if tenants have private images. Imported images then no longer run.
enable-admission-plugins+: [DenyServiceExternalIPs]

seccomp-default: true
pod-max-pids: 4096
