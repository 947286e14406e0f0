apiVersion: v1
kind: ConfigMap
metadata: {name: a, labels: {set: dir}}
data: {key: one}
