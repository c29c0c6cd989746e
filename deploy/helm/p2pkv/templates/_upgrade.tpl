{{/*
A DaemonSet replaces all pods that it counts as unavailable at once, whatever maxUnavailable says.
This looks at the running pods, and prints the minReadySeconds with which every ready one counts as
available. It refuses the upgrade if several nodes run without being ready.
*/}}
{{- define "p2pkv.minReadySeconds" }}
{{- $seconds := int .Values.minReadySeconds }}
{{- $unready := list }}
{{- if .Release.IsUpgrade }}
{{- range $pod := include "p2pkv.find" (dict "kind" "Pod" "namespace" .Release.Namespace "labels" (include "p2pkv.labels" .)) | fromJsonArray }}
{{- if not $pod.metadata.deletionTimestamp }}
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
{{- fail (printf "the nodes on %s run but are not ready, so Kubernetes would stop them together. Wait, or fix what `p2pkv status` reports. If only this upgrade can fix it, first stop them with `kubectl label node HOST p2pkv/drain=`" (join ", " $unready)) }}
{{- end }}
{{- $seconds }}
{{- end }}

{{/* Prints how many pods an upgrade replaces at a time. Any two may hold all copies of a bucket. */}}
{{- define "p2pkv.maxUnavailable" }}
{{- $most := .Values.maxUnavailable | default 1 | toString }}
{{- $config := include "p2pkv.config" . | fromJson }}
{{- if and (ne $most "1") (gt (max (int $config.replication_factor) (int $config.min_in_sync)) 1) }}
{{- fail (printf "maxUnavailable = %s: must be 1 with several copies, or an upgrade stops all copies of some values together" $most) }}
{{- end }}
{{- $most }}
{{- end }}

{{/* Is empty unless a chart before 0.6 has installed this release, which then keeps its limits. */}}
{{- define "p2pkv.hasFormerLimits" }}
{{- if .Release.IsUpgrade }}
{{- $running := lookup "apps/v1" "DaemonSet" .Release.Namespace (include "p2pkv.name" .) }}
{{- if ne (dig "metadata" "annotations" "p2pkv/index-limits" "" $running) "0.6" }}true{{ end }}
{{- end }}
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

{{/* Is empty unless this spec of a node's pod is one of chart 0.4, whose etcd had a password. */}}
{{- define "p2pkv.hasPassword" }}
{{- range (first .containers).env }}{{ if eq .name "P2PKV_ETCD__PASSWORD" }}true{{ end }}{{ end }}
{{- end }}

{{/*
Refuses to leave chart 0.4 other than by these steps, in which the nodes never see two etcds:

0. The operator deletes the former etcd.
1. The new etcd starts at the same address, and also admits clients without a certificate. The nodes
   are left running, and write their records back. upgrade-check.yaml waits for that.
2. The nodes are replaced, and get certificates.
3. An ordinary upgrade makes etcd require those.
*/}}
{{- define "p2pkv.refuseSkippedSteps" }}
{{- $manual := "Follow \"From the etcd of chart 0.4\" in CHANGELOG.md" }}
{{- $step := int .Values.etcd.upgradeStep }}
{{- $etcd := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "p2pkv.etcdName" .) }}
{{- if and $etcd (has "p2pkv.etcd_member" (first $etcd.spec.template.spec.containers).command) }}
{{- fail (print "the release has the etcd of chart 0.4, which no upgrade can replace in one step. " $manual) }}
{{- end }}
{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace (include "p2pkv.name" .) }}
{{- if and (include "p2pkv.hasPassword" .spec.template.spec) (ne $step 1) }}
{{- fail (printf "etcd.upgradeStep = %d: must be 1 now, or the nodes lose their tenants, disks and memory. %s" $step $manual) }}
{{- end }}
{{- end }}
{{- range include "p2pkv.find" (dict "kind" "Pod" "namespace" .Release.Namespace "labels" (include "p2pkv.labels" .)) | fromJsonArray }}
{{- if and $.Release.IsUpgrade (include "p2pkv.hasPassword" .spec) (eq $step 0) }}
{{- fail (printf "etcd.upgradeStep = 0: must be 2 until the pod %s is replaced, which has no certificate for etcd. %s" .metadata.name $manual) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Refuses what would put a second etcd beside the release's, or an empty one in its place. */}}
{{- define "p2pkv.refuseSecondEtcd" }}
{{- $name := include "p2pkv.etcdName" . }}
{{- $own := dict "namespace" .Release.Namespace "labels" (include "p2pkv.etcdLabels" .) }}
{{- $data := include "p2pkv.etcdVolume" . | empty | ternary "" (include "p2pkv.etcdData" .) }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if $running }}
{{- $claim := $running.spec.volumeClaimTemplates | default list | first | default dict }}
{{- if or (ne (dig "metadata" "name" "" $claim) $data) (ne (dig "spec" "storageClassName" "" $claim) (.Values.etcd.storageClass | default "")) }}
{{- fail "etcd.members, etcd.volume or etcd.storageClass differs from what the running etcd has. Keep the values, or follow \"Replacing all of etcd\" in docs/etcd-recovery.md" }}
{{- end }}
{{- else if .Release.IsUpgrade }}
{{- range include "p2pkv.find" (set $own "kind" "Pod") | fromJsonArray }}
{{- fail (printf "the pod %s of the former etcd still exists, and nodes that use different etcds would form two clusters. Wait until it is gone" .metadata.name) }}
{{- end }}
{{- else }}
{{- $claims := list }}
{{- range include "p2pkv.find" (set $own "kind" "PersistentVolumeClaim") | fromJsonArray }}
{{- $claims = append $claims .metadata.name }}
{{- end }}
{{- if and $claims (not (has (printf "%s-%s-0" $data $name) $claims)) }}
{{- fail (printf "etcd would start empty, without the tenants and disks recorded in the volume claims %s. Install the chart's version, etcd.members and etcd.volume that created them, or delete them" (join ", " $claims)) }}
{{- end }}
{{- end }}
{{- end }}
