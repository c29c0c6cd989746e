{{- /*
Each Secret is made only if it is missing. As hooks they are no part of the release, so no upgrade,
rollback or uninstall touches them, and an operator can change the key in its Secret.
*/}}
{{- $ownEtcd := include "p2pkv.ownEtcd" . }}
{{- $wanted := kindIs "bool" .Values.generateSecrets | ternary .Values.generateSecrets $ownEtcd }}
{{- if and (include "p2pkv.enabled" .) $wanted }}
{{- $key := randBytes 32 | sha256sum }}
{{- $file := printf "version = 1\nkey = %q\n" $key }}
{{- $secrets := dict .Values.keySecret (dict "key" $file "token" (include "p2pkv.token" $key)) }}
{{- if $ownEtcd }}
{{- $_ := set $secrets (include "p2pkv.etcdName" .) (dict "password" (randAlphaNum 32) "rootPassword" (randAlphaNum 32)) }}
{{- end }}
{{- range $name, $data := $secrets }}
{{- if not (lookup "v1" "Secret" $.Release.Namespace $name) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ quote $name }}
  labels: {{- include "p2pkv.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
stringData: {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
