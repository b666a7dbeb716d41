#!/usr/bin/env bash
# Checks the Helm chart's values and templates. It needs helm on the PATH, and no Kubernetes cluster.
set -euo pipefail
root=$(realpath "$(dirname "$0")/..")
chart=$root/deploy/helm/holdfast-kubernetes
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
fail() { echo "error: $*" >&2; exit 1; }
cd "$work"
export HOME=$work KUBECONFIG=$work/none

printf '\xef\xbb\xbfhfa1-secret\r\n' >token
valid=(--set image.repository=registry.example:5000/lb --set-file token=token)
render() { helm template "${release:-holdfast}" "$chart" --kube-version 1.31.2-vendor.1 "$@" >output; }
contains() { for text; do grep -qF -e "$text" output || fail "helm's output lacks \`$text': $(<output)"; done; }
lacks() { for text; do ! grep -F -e "$text" output || fail "helm's output contains \`$text'"; done; }
refused() { # MESSAGE OPTION...
    ! render "${@:2}" 2>errors || fail "the chart accepts ${*:2}"
    mv errors output
    contains "$1"
}

helm lint --quiet --strict "$chart" "${valid[@]}"
helm lint --quiet --strict "$chart" --set external=true

version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml")
grep -qxF "version: $version" "$chart/Chart.yaml" || fail "Chart.yaml does not have the version $version"
render "${valid[@]}"
contains "\"registry.example:5000/lb:$version\"" "\"$(printf hfa1-secret | base64)\"" 'replicas: 2'
lacks --default-class
checksum=$(grep token-checksum output)
render "${valid[@]::2}" --set token=hfa1-other --set image.tag=next
contains 'lb:next"'
lacks "$checksum"

render --set external=true
contains kubernetes.io/service-account-token
lacks 'kind: Deployment'

# Texts that look like numbers, booleans, templates or YAML stay texts.
cat >values.yaml <<END
existingSecret: "123"
addresses: ["[2001:db8::1]:7402", "lb.example:7402"]
class: example.com/inner
defaultClass: true
statusPort: 10000
image: {repository: lb, digest: "sha256:$(printf %064d 0)"}
podLabels: {"yes": "no"}
podAnnotations: {note: "{{ .Chart }}\n---\nkind: Secret"}
priorityClassName: "1e3"
tolerations: [{operator: Exists}]
pools: [{name: a, addresses: [192.0.2.1-192.0.2.9, "2001:db8::/64"], namespaces: [b], autoAssign: false}]
defaultAnnotations: {health.expect: \$(HOME)}
nodes: {selector: "!edge", addressType: ExternalIP, drainCordoned: true}
podMonitor: true
global: {}
END
release=true render --namespace 123 --values values.yaml
contains 'secretName: "123"' '"--address=[2001:db8::1]:7402"' '"--address=lb.example:7402"' --class=example.com/inner \
    --default-class '[::]:10000"' '"lb@sha256:0' '"yes": "no"' '"{{ .Chart }}\n---\nkind: Secret"' \
    'priorityClassName: "1e3"' 'tolerations: [{"operator":"Exists"}]' --lease-name=true-kubernetes
contains =name=a,addresses=192.0.2.1-192.0.2.9,addresses=2001:db8::/64,namespace=b,auto-assign=false,share-across-namespaces=true \
    "health.expect=\$\$(HOME)" '"--node-selector=!edge"' --node-address-type=ExternalIP '"--drain-cordoned"' PodMonitor
lacks --ignore-exclusion-label 'type: Opaque' 'namespace: 123' 'instance: true'

for pair in a/b-c a-b/c a/c; do
    release=${pair#*/} render --namespace "${pair%/*}" "${valid[@]}"
    awk '/^kind:/ { id = $2 } /^  name(space)?:/ { id = id $2 } /^  labels:/ { print id }' output
done >objects
[ "$(sort -u objects | wc -l)" = 24 ] || fail "three releases do not have eight objects each: $(<objects)"

on_nodes=(--set image.repository=registry.example/holdfast --set directors.range=192.0.2.240-192.0.2.250)
helm lint --quiet --strict "$chart" "${on_nodes[@]}"
render "${on_nodes[@]}"
contains 'kind: DaemonSet' --default-class '"--range=192.0.2.240-192.0.2.250"'
lacks privileged /dev/net/tun --token-file helm.sh/hook
render "${on_nodes[@]}" --set defaultClass=false --set 'directors.range={192.0.2.0/28,2001:db8::/64}' \
    --set-json 'directors.bgp.peers=[{"address": "192.0.2.1", "as": 4200000000}]' --set "directors.settings.notify-url=\$(HOME)"
contains 'as = 4200000000' /dev/net/tun --range=192.0.2.0/28 --range=2001:db8::/64 "notify-url = \\\"\$\$(HOME)"
lacks --default-class
for value in directors.count=6 directors.range=all token=hfa1-secret external=true \
    image.repository=registry.example/holdfast-kubernetes; do
    refused "${value%%[.=]*}" "${on_nodes[@]}" --set "$value"
done

refused data-dir "${on_nodes[@]}" --set directors.settings.data-dir=/
refused max-sesions "${on_nodes[@]}" --set directors.settings.max-sesions=1
refused 'make image' --set-file token=token
refused 'holdfast token add' "${valid[@]::2}"
refused 'holdfast token add' "${valid[@]::2}" --set token=hfj1-secret
lacks hfj1-secret
for value in replica=3 replicas=-1 defaultClass=no 'class=a b' statusPort=80 image.repository=lb:1 image.digest=abc \
    'addresses={192.0.2.1}' 'addresses={192.0.2.1:70000}' resources.limits.memory=1GB existingSecret=other external=true \
    'podLabels.app\.kubernetes\.io/name=other'; do
    refused "${value%%[.=]*}" "${valid[@]}" --set "$value"
done
echo "ok: the chart renders valid values and refuses invalid values"
