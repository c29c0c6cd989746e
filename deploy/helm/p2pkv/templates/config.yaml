{{- if include "p2pkv.enabled" . }}
{{- $config := include "p2pkv.config" . | fromJson }}
{{- $client := dict "cluster" .Values.cluster "key_file" "/etc/p2pkv/key" }}
{{- if .Values.etcd.tlsSecret }}
{{- $files := dict "ca" "ca.crt" }}
{{- if ne (toString .Values.etcd.clientCertificate) "false" }}
{{- $files = merge $files (dict "cert" "tls.crt" "key" "tls.key") }}
{{- end }}
{{- range $field, $file := $files }}
{{- $_ := set $client (printf "etcd.%s_file" $field) (print "/etc/p2pkv-etcd/" $file) }}
{{- end }}
{{- end }}
{{- $node := dict "memory_limit_bytes" (print .Values.memoryGiB "GiB") "drain_timeout_s" (include "p2pkv.drainSeconds" .) }}
{{- if include "p2pkv.ownEtcd" . }}
{{- if or .Values.etcd.tlsSecret .Values.etcd.userSecret (hasKey $config "etcd.password") }}
{{- fail "etcd.tlsSecret, etcd.userSecret and config.etcd.password are for an external etcd: set etcd.endpoints, or remove them" }}
{{- end }}
{{- $_ := set $client "seeds" (printf "tcp://%s-nodes.%s.svc:%s" (include "p2pkv.shortName" .) .Release.Namespace (include "p2pkv.controlPort" .)) }}
{{- $_ := set $node "etcd.endpoints" (include "p2pkv.etcdEndpoints" .) }}
{{- range $field, $file := dict "ca" "ca.crt" "cert" "tls.crt" "key" "tls.key" }}
{{- $_ := set $node (printf "etcd.%s_file" $field) (print "/etc/p2pkv-etcd/" $file) }}
{{- end }}
{{- /* Commands such as `drain` need etcd, and run in a node's pod. */}}
{{- $_ := set $node "seeds" "" }}
{{- else if .Values.etcd.upgradeStep }}
{{- fail "etcd.upgradeStep is for the chart's etcd; with etcd.endpoints, upgrade without it" }}
{{- else }}
{{- $_ := set $client "etcd.endpoints" (join "," .Values.etcd.endpoints) }}
{{- end }}
{{- include "p2pkv.refuseOtherEtcd" . }}
{{- if or .Values.disk.paths .Values.disk.limitGiB }}
{{- $_ := set $node "disk_path" (join "," .Values.disk.paths) }}
{{- $_ := set $node "disk_limit" (print (int64 .Values.disk.limitGiB) "GiB") }}
{{- end }}
{{- range $name, $port := omit .Values.ports "http" }}
{{- $_ := set $node (print $name "_port") $port }}
{{- end }}
{{- range concat (keys $client $node) (list "node_id" "host" "bind" "disk_path" "disk_limit") }}
{{- if hasKey $config . }}
{{- fail (printf "config.%s: the chart sets it, and what depends on it; see values.yaml" .) }}
{{- end }}
{{- end }}
{{- if has (toString $config.http_address) (list "off" "false") }}
{{- fail "config.http_address = off: the pod's probes need it; remove it" }}
{{- end }}
{{- $zones := .Values.zone | default dict }}
{{- if gt (len (compact (list $config.zone $zones.byHost $zones.fromPodLabel))) 1 }}
{{- fail "config.zone, zone.byHost and zone.fromPodLabel: set only one of them" }}
{{- end }}
{{- /* A node does not start if its min_in_sync is above its replication_factor. */}}
{{- if gt (int $config.min_in_sync) 1 }}
{{- $_ := set $node "replication_factor" $config.min_in_sync }}
{{- end }}
{{- /* Unlike bucket_count, this leaves an existing cluster alone, which Argo CD cannot see. */}}
{{- $_ := set $node "new_bucket_count" 4096 }}
{{- with include "p2pkv.metadataMiB" . }}
{{- $_ := set $node "metadata_limit_bytes" (print . "MiB") }}
{{- end }}
{{- /* The index of a new drive would by default outgrow the pod's former limit. */}}
{{- if and .Values.disk.limitGiB (include "p2pkv.hasFormerLimits" .) }}
{{- $_ := set $node "disk_index_limit_bytes" (print (max 128 .Values.disk.limitGiB) "MiB") }}
{{- end }}
{{- /* An emptyDir ends with its pod, so without a disk only a drain saves its values. */}}
{{- $lasting := or (eq .Values.sharedMemory "host") (not (empty .Values.disk.paths)) }}
{{- $_ := set $node "on_stop" (ternary "keep" "drain" $lasting) }}
{{- /* GPUs reach only pages that the node has taken. */}}
{{- $_ := set $node "prefault" (eq .Values.sharedMemory "host") }}
{{- $_ := set $node "http_address" (print "0.0.0.0:" .Values.ports.http) }}
# For nodes and engines.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "p2pkv.name" . }}-client
  labels: {{- include "p2pkv.labels" . | nindent 4 }}
data: {{- include "p2pkv.variables" $client }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "p2pkv.name" . }}-node
  labels: {{- include "p2pkv.labels" . | nindent 4 }}
data: {{- include "p2pkv.variables" (mergeOverwrite $node (omit $config "etcd.password")) }}
{{- if hasKey $config "etcd.password" }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "p2pkv.name" . }}-node
  labels: {{- include "p2pkv.labels" . | nindent 4 }}
stringData:
  P2PKV_ETCD__PASSWORD: {{ include "p2pkv.text" (get $config "etcd.password") | quote }}
{{- end }}
{{- end }}
