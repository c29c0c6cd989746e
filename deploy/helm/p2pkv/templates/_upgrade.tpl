{{/*
A DaemonSet replaces all pods that it counts as unavailable at once, whatever maxUnavailable says.
This looks at the running pods, and prints the minReadySeconds with which every ready one counts as
available. It refuses the upgrade if several nodes run without being ready.
*/}}
{{- define "p2pkv.minReadySeconds" }}
{{- $seconds := int .Values.minReadySeconds }}
{{- $unready := list }}
{{- $labels := include "p2pkv.labels" . | fromYaml }}
{{- if .Release.IsUpgrade }}
{{- range $pod := (lookup "v1" "Pod" .Release.Namespace "").items }}
{{- $found := pick ($pod.metadata.labels | default dict) "app.kubernetes.io/name" "app.kubernetes.io/instance" }}
{{- if and (deepEqual $found $labels) (not $pod.metadata.deletionTimestamp) }}
{{- range $pod.status.containerStatuses }}
{{- if and (eq .name "node") .started (not .ready) }}{{ $unready = append $unready $pod.spec.nodeName }}{{ end }}
{{- end }}
{{- range $pod.status.conditions }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- $since := toDate "2006-01-02T15:04:05Z07:00" .lastTransitionTime | unixEpoch }}
{{- if le (sub (unixEpoch now) $since) $seconds }}{{ $seconds = 0 }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if gt (len $unready) 1 }}
{{- fail (printf "the nodes on %s run but are not ready, so Kubernetes would stop them together. Wait, or mend what `p2pkv status` names. If only this upgrade can mend it, first stop them by `kubectl label node HOST p2pkv/drain=`" (join ", " $unready)) }}
{{- end }}
{{- $seconds }}
{{- end }}

{{/* Refuses to change between the chart's etcd and another, as a forgotten value would do. */}}
{{- define "p2pkv.refuseOtherEtcd" }}
{{- if .Release.IsUpgrade }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (print (include "p2pkv.name" .) "-client") }}
{{- $before := get .data "P2PKV_ETCD__ENDPOINTS" }}
{{- if ne (empty $before) (empty $.Values.etcd.endpoints) }}
{{- fail (printf "etcd.endpoints = %q: it was %q, and nodes that use different etcds would form two clusters. Keep the value, or uninstall the release first" (join "," $.Values.etcd.endpoints) $before) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
