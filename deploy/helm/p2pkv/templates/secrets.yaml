{{- /*
Each Secret is made only if it is missing. As hooks they are no part of the release, so no upgrade,
rollback or uninstall touches them, and an operator can change the key in its Secret.
*/}}
{{- $ownEtcd := include "p2pkv.ownEtcd" . }}
{{- $wanted := kindIs "bool" .Values.generateSecrets | ternary .Values.generateSecrets $ownEtcd }}
{{- if and (include "p2pkv.enabled" .) $wanted }}
{{- $secrets := dict }}
{{- if not (lookup "v1" "Secret" .Release.Namespace .Values.keySecret) }}
{{- $key := randBytes 32 | sha256sum }}
{{- $file := printf "version = 1\nkey = %q\n" $key }}
{{- $_ := set $secrets .Values.keySecret (dict "key" $file "token" (include "p2pkv.token" $key)) }}
{{- end }}
{{- if $ownEtcd }}
{{- $name := include "p2pkv.etcdName" . }}
{{- $found := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- if not (hasKey $found "ca.crt") }}
{{- /* Members check each other's addresses against these names, which a wildcard would not allow. */}}
{{- $domain := include "p2pkv.etcdDomain" . }}
{{- $hosts := list "localhost" (print "any-" $domain) }}
{{- range until 3 }}{{ $hosts = append $hosts (printf "%s-%d.%s" $name . $domain) }}{{ end }}
{{- $authority := genCA "p2pkv-etcd-authority" 36500 }}
{{- $certificate := genSignedCert "p2pkv" nil $hosts 36500 $authority }}
{{- $data := dict "ca.crt" $authority.Cert "tls.crt" $certificate.Cert "tls.key" $certificate.Key }}
{{- /* The passwords of chart 0.4 stay, since its pods name them. */}}
{{- range $field, $value := $found }}{{ $data = merge $data (dict $field (b64dec $value)) }}{{ end }}
{{- $_ := set $secrets $name $data }}
{{- end }}
{{- end }}
{{- range $name, $data := $secrets }}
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
