# Makes an image with busybox and the helm in $1, and a repository with two versions of a chart.
set -e
mkdir -p root/bin root/tmp chart/templates repo
cp "$1" "$(command -v busybox)" root/bin
for program in sh cat sed; do ln -s busybox root/bin/$program; done
# A mock of the plugin, at its place in klipper-helm's home directory.
plugin=root/home/.local/share/helm/plugins/helm-mapkubeapis
mkdir -p $plugin
printf 'name: mapkubeapis\nversion: 0.1.0\ncommand: busybox echo mapped\n' >$plugin/plugin.yaml
tar -C root -cf layer.tar .
cat >config.json <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Env": ["PATH=/bin", "HOME=/home"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <layer.tar | cut -d' ' -f1)"]}}
END
echo '[{"Config": "config.json", "RepoTags": ["helm:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar --remove-files -cf helm.tar manifest.json config.json layer.tar

printf 'apiVersion: v2\nname: greeter\nversion: 0.0.0\n' >chart/Chart.yaml
printf 'a: chart\nb: chart\nc: chart\nd: chart\n' >chart/values.yaml
cat >chart/templates/map.yaml <<'END'
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Values.name | default .Release.Name }}
data:
  text: "{{ .Chart.Version }} {{ .Values.a }} {{ .Values.b }} {{ .Values.c }} {{ .Values.d }}"
END
for version in 1.0.0 2.0.0; do "$1" package chart --version $version --destination repo; done
"$1" repo index repo
base64 -w0 repo/greeter-1.0.0.tgz >chart.base64
echo '/:user:secret' >httpd.conf
