#!/bin/sh
# A credential plugin that returns the token in the file `token`.
printf '{"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential",
  "status": {"token": "%s"}}' "$(cat token)"
