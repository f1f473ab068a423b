{{/* These templates stop an installation or an upgrade that would go wrong, before it has changed anything. */}}

{{/*
kvctrl.checkDistinct fails if a parent chart includes this chart twice with the same name or selector. The alias cannot
be the default name, because the selectors of existing releases are immutable. Subcharts cannot see each other, so each
one records its claims in .Release, which they share.
*/}}
{{- define "kvctrl.checkDistinct" -}}
{{- $owners := get .Release "kvctrlOwners" | default dict -}}
{{- $_ := set .Release "kvctrlOwners" $owners -}}
{{- $chart := dir .Template.BasePath -}}
{{- range $claim := list (printf "selector app.kubernetes.io/name=%s" (include "kvctrl.name" .)) (printf "name %s" (include "kvctrl.fullname" .)) -}}
  {{- $owner := get $owners $claim | default $chart -}}
  {{- if ne $owner $chart -}}
    {{- fail (printf "%s and %s have the same %s, which would mix their clusters. Give each alias its own nameOverride, such as %s.nameOverride=%s. If its StatefulSet exists already, delete that first" $chart $owner $claim $.Chart.Name (kebabcase $.Chart.Name)) -}}
  {{- end -}}
  {{- $_ := set $owners $claim $chart -}}
{{- end -}}
{{- end -}}

{{/*
kvctrl.checkImmutable fails if an upgrade changes a field of the StatefulSet that Kubernetes does not allow to change.
Helm would notice only after it has updated the ConfigMap and the Services. Without a cluster, nothing is checked.
*/}}
{{- define "kvctrl.checkImmutable" -}}
{{- $name := include "kvctrl.fullname" . -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
  {{- $liveName := dig "matchLabels" "app.kubernetes.io/name" "" .spec.selector -}}
  {{- if and $liveName (ne $liveName (include "kvctrl.name" $)) -}}
    {{- fail (printf "nameOverride cannot change from %q, because it is part of the selector of the StatefulSet %s. To change it anyway, delete the StatefulSet first. That stops the cluster, but keeps its volumes" $liveName $name) -}}
  {{- end -}}
  {{- $live := dict -}}
  {{- range .spec.volumeClaimTemplates -}}
    {{- $_ := set $live .metadata.name .spec -}}
  {{- end -}}
  {{- $wanted := include "kvctrl.volumeClaimTemplates" $ | fromYamlArray -}}
  {{- $changed := ne (len $wanted) (len (pick $live "data" "backup")) -}}
  {{- range $wanted -}}
    {{- /* The API server rewrites 1024Gi as 1Ti, and an admission webhook may have filled in the class. */ -}}
    {{- $old := get $live .metadata.name | default .spec -}}
    {{- $resized := ne (include "kvctrl.bytes" $old.resources.requests.storage) (include "kvctrl.bytes" .spec.resources.requests.storage) -}}
    {{- $changed = or $changed $resized (and .spec.storageClassName (ne .spec.storageClassName (toString $old.storageClassName))) -}}
  {{- end -}}
  {{- if $changed -}}
    {{- fail (printf "the values persistence and backup would change the volumes of the StatefulSet %s, which Kubernetes does not allow. Resize any existing volumes, run \"kubectl delete statefulset %s -n %s --cascade=orphan\", which keeps the pods running, and upgrade again. See \"Volumes\" in docs/kubernetes.md" $name $name $.Release.Namespace) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/*
kvctrl.checkCertificate fails if a new release's certificate was issued for another name or namespace, because its
replicas would never form a cluster. Helm cannot parse a certificate, but the names are plain text in its DER encoding.
*/}}
{{- define "kvctrl.checkCertificate" -}}
{{- $usesOwnNames := pick (include "kvctrl.overrides" . | fromJson) "join" "tls-cert" -}}
{{- if and .Release.IsInstall .Values.tls.existingSecret (not $usesOwnNames) -}}
  {{- $pem := lookup "v1" "Secret" .Release.Namespace .Values.tls.existingSecret | dig "data" "tls.crt" "" | b64dec -}}
  {{- $der := regexFind "BEGIN CERTIFICATE-----[^-]*" $pem | trimPrefix "BEGIN CERTIFICATE-----" | nospace | b64dec -}}
  {{- $certified := regexFind `[a-z0-9-]+-peers\.[a-z0-9-]+\.svc` $der -}}
  {{- $domain := include "kvctrl.peerDomain" . -}}
  {{- if and $certified (not (contains (print "." $domain) $der)) -}}
    {{- fail (printf "the certificate in the Secret %s is for *.%s, but the replicas are *.%s. Match it with fullnameOverride and the namespace, or issue another with \"kvctrld init DIR --kubernetes %s/%s\"" .Values.tls.existingSecret $certified $domain .Release.Namespace (include "kvctrl.fullname" .)) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* kvctrl.checkAccess fails if the release would be open to everyone, or let clients bypass its authentication. */}}
{{- define "kvctrl.checkAccess" -}}
{{- if not (include "kvctrl.authenticates" .) -}}
  {{- if kindIs "invalid" .Values.auth.existingSecret -}}
    {{- fail "auth.existingSecret is blank, so authentication would be off: name the Secret, or remove the value" -}}
  {{- end -}}
  {{- range $name, $_ := pick (include "kvctrl.config" . | fromJson) "auth-file" "api-key-file" -}}
    {{- fail (printf "config.%s is blank, so authentication would be off: give it a value, or remove it" $name) -}}
  {{- end -}}
  {{- with include "kvctrl.publishedBy" . -}}
    {{- fail (printf "%s would give clients outside of Kubernetes full access without credentials: set auth.existingSecret" .) -}}
  {{- end -}}
{{- end -}}
{{- if and (include "kvctrl.isEnabled" .Values.networkPolicy.enabled) (not .Values.networkPolicy.clients) -}}
  {{- $isOpen := "every pod could %s: name the pods of your engines, routers, Prometheus and any Ingress controller in networkPolicy.clients, as with --set-json 'networkPolicy.clients=[{\"podSelector\":{}}]' for all of this namespace. Pods with hostNetwork need an ipBlock, or with Cilium, a CiliumNetworkPolicy with fromEntities: [remote-node] for the clients' ports. If policies of your own restrict access, set networkPolicy.enabled=false" -}}
  {{- if not (include "kvctrl.authenticates" .) -}}
    {{- fail (printf $isOpen "use the API, which has no authentication") -}}
  {{- else if not (include "kvctrl.hasSetting" (list . "peer-tls-cert")) -}}
    {{- fail (printf $isOpen "bypass authentication through the Raft port, which has no TLS") -}}
  {{- else if (.Values.mpServers).enabled -}}
    {{- fail (printf $isOpen "read the MP servers' caches") -}}
  {{- end -}}
{{- end -}}
{{- if and (include "kvctrl.needsPeerTrust" .) (not (include "kvctrl.hasNetworkPolicy" .)) -}}
  {{- fail "any pod could bypass authentication through the Raft port: set networkPolicy.enabled=true and networkPolicy.clients, or enable peer TLS with tls.existingSecret, or set config.trust-peer-network=true if something else protects that port" -}}
{{- end -}}
{{- end -}}

{{/* kvctrl.file is the content of a file of the chart. Its argument is a list of the root context and the path. */}}
{{- define "kvctrl.file" -}}
{{- (first .).Files.Get (last .) | required (printf "the chart's %s is missing or empty" (last .)) -}}
{{- end -}}
