# Brings one Helm release to the state of its HelmChart: `run.sh install FLAG...` or
# `run.sh delete`. job.rs sets the variables and mounts the files. It needs sh, cat, sed and helm.
set -e
action=$1
shift
# The plugins of the image, which HELM_DATA_HOME hides.
plugins=$(helm env HELM_PLUGINS)
export HELM_NAMESPACE="$TARGET_NAMESPACE" HELM_REGISTRY_CONFIG=/tmp/registry.json
export HELM_CACHE_HOME=/tmp/cache HELM_CONFIG_HOME=/tmp/config HELM_DATA_HOME=/tmp/data
timeout=--timeout=${TIMEOUT:-5m}

# Prints a field of the release; nothing if there is no release.
release_field() {
    if metadata=$(helm get metadata "$NAME" 2>&1); then
        echo "$metadata" | sed -n "s/^$1: //p"
    else
        case $metadata in *"release: not found"*) ;; *) echo "$metadata" >&2; return 1 ;; esac
    fi
}

status=$(release_field STATUS)
if [ "$action" = delete ]; then
    [ -z "$status" ] || helm uninstall "$NAME" --wait "$timeout"
    exit
fi

while read -r variable || [ -n "$variable" ]; do export "${variable?}"; done </config/proxy
export NO_PROXY="${NO_PROXY:-$no_proxy},$KUBERNETES_SERVICE_HOST,.svc"
[ ! -d /registry ] || cat /registry/.dockerconfigjson >"$HELM_REGISTRY_CONFIG"
tls=${SKIP_TLS_VERIFY:+--insecure-skip-tls-verify}
for file in /config/ca.pem /ca-files/*; do
    [ ! -s "$file" ] || { cat "$file"; echo; } >>/tmp/ca.pem
done
[ ! -e /tmp/ca.pem ] || tls="$tls --ca-file=/tmp/ca.pem"
[ ! -e /auth/tls.key ] || tls="$tls --cert-file=/auth/tls.crt --key-file=/auth/tls.key"
for file in /config/values-*.yaml; do
    [ ! -e "$file" ] || set -- "$@" "--values=$file"
done

if [ -e /config/chart.tgz ]; then
    CHART=/config/chart.tgz VERSION=
else
    case $CHART in
    *://*) ;;
    *)
        case $REPO,$CHART in ,stable/*) REPO=https://charts.helm.sh/stable CHART=${CHART#*/} ;; esac
        if [ -e /auth/password ]; then
            helm repo add $tls ${PASS_CREDENTIALS:+--pass-credentials} --force-update \
                --username="$(cat /auth/username)" --password-stdin -- charts "$REPO" </auth/password
        else
            helm repo add $tls --force-update -- charts "${REPO:?spec.repo is missing}"
        fi
        CHART=charts/$CHART
        ;;
    esac
    # A release that is adopted keeps its chart version.
    [ -n "$VERSION" ] || [ -z "$IS_FIRST_RUN" ] || [ -z "$status" ] || VERSION=$(release_field VERSION)
fi

# An uninstall can delete volumes, so it is only for a release that this script installed, and that
# has never been deployed.
is_disposable() {
    [ "${FAILURE_POLICY:-reinstall}" = reinstall ] || return 1
    case $(release_field LABELS) in *"$label"*) ;; *) return 1 ;; esac
    history=$(helm history "$NAME" --output yaml) || return 1
    case $history in *"status: deployed"* | *"status: superseded"*) return 1 ;; esac
}

label=knarr.io/helm-installed=true
case $status in
"" | deployed | uninstalled) ;;
*)
    if [ "$FAILURE_POLICY" = abort ]; then
        echo "the release is $status and failurePolicy is abort: repair it with helm rollback" >&2
        exit 1
    elif [ "$status" = uninstalling ] || is_disposable; then
        helm uninstall "$NAME" --wait "$timeout"
        status=
    elif [ "$status" = pending-install ]; then
        # A rollback to the pending revision itself ends that state.
        helm rollback "$NAME" "$(release_field REVISION)" "$timeout"
    elif [ "$status" != failed ]; then
        helm rollback "$NAME" "$timeout"
    fi
    ;;
esac
# Helm cannot upgrade a release whose stored manifest has a removed API version.
if [ "$status" = deployed ] && HELM_PLUGINS=$plugins helm mapkubeapis --help >/dev/null 2>&1; then
    HELM_PLUGINS=$plugins helm mapkubeapis "$NAME" --namespace "$TARGET_NAMESPACE" ||
        echo "failed to replace removed API versions in the release; trying the upgrade" >&2
fi
[ -n "$status" ] || set -- "$@" "--labels=$label"
# Without any values, Helm reuses those of the release. That is right only for an adopted one.
[ -n "$IS_FIRST_RUN" ] || set -- "$@" --reset-values
# Not exec: as PID 1, the shell ignores SIGTERM, so Helm can finish within the grace period.
helm upgrade --install $tls "$timeout" ${VERSION:+"--version=$VERSION"} "$@" -- "$NAME" "$CHART"
exit
