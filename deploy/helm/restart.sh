#!/usr/bin/env bash
# Replaces the pods that an upgrade or a rollback has left outdated, each only while all others are ready.
# Ends when all pods are up to date and ready. It can be interrupted and repeated.
set -euo pipefail

fail() { printf '%s\n' "$@" >&2 && exit 1; }
[[ ${1-} = [a-z]* ]] || fail "Usage: restart.sh RELEASE [--allow-downtime] [FLAGS OF KUBECTL, such as --namespace sales]"
release=$1 kubectl=(kubectl) allows_downtime='' reported=''
for flag in "${@:2}"; do
    if [ "$flag" = --allow-downtime ]; then allows_downtime=1; else kubectl+=("$flag"); fi
done

get() { "${kubectl[@]}" get "${@:2}" --output "jsonpath=$1"; }
report() { [ "$1" = "$reported" ] || echo "$1"; reported=$1; }

# Unlike a deletion, an eviction obeys the disruption budget, which also counts the drain of a machine at the same moment.
evict() {
    local reply
    if reply=$("${kubectl[@]}" create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" --filename - 2>&1 <<END
{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "$1"}, "deleteOptions": {"preconditions": {"uid": "$2"}}}
END
    ); then
        report "restarting $1"
    else
        [[ $reply =~ TooManyRequests|Conflict|NotFound ]] || fail "$reply"
        report "waiting to restart $1: $reply"
    fi
}

set_fields='{.metadata.generation},{.status.observedGeneration},{.status.updateRevision},'
set_fields+='{.spec.ordinals.start},{.spec.replicas},{.status.availableReplicas}'
pod_fields='{range .items[*]}{.metadata.name},{.metadata.uid},{.metadata.labels.controller-revision-hash},'
pod_fields+='{.status.conditions[?(@.type=="Ready")].status},{.metadata.deletionTimestamp}{"\n"}{end}'

advance() {
    local found generation observed wanted first replicas available node uid revision ready deleted
    local unready=() next=()
    found=$(get "$set_fields" statefulset "$release")
    IFS=, read -r generation observed wanted first replicas available <<<"$found"
    [ "$generation" = "$observed" ] || { report "waiting for Kubernetes to notice the change" && return; }

    found=$(get "$pod_fields" pods --selector "app.kubernetes.io/name=verdict,app.kubernetes.io/instance=$release")
    for ((node = first; node < first + replicas; node++)); do
        IFS=, read -r _ uid revision ready deleted <<<"$(grep "^$release-$node," <<<"$found")"
        [[ $ready = True && -z $deleted ]] || unready+=("$release-$node")
        # An unready pod goes first: the change may be its repair.
        if [[ -n $uid && -z $deleted && $revision != "$wanted" && (${#next[@]} = 0 || $ready != True) ]]; then
            next=("$release-$node" "$uid")
        fi
    done

    if [[ ${#unready[@]} = 1 && ${unready[0]} = "${next[0]-}" ]]; then
        evict "${next[@]}"
    elif [ ${#unready[@]} != 0 ]; then
        report "waiting until ready: ${unready[*]}"
    elif [ "$available" != "$replicas" ]; then
        report "waiting to see that the pods stay ready"
    elif [ ${#next[@]} = 0 ]; then
        echo "all pods are up to date and ready" && exit
    elif [[ $replicas -lt 3 && -z $allows_downtime ]]; then
        fail "A cluster of fewer than three nodes stops while one restarts. To accept that, add --allow-downtime."
    else
        evict "${next[@]}"
    fi
}

namespace=$(get '{.metadata.namespace}' statefulset "$release")
while true; do
    advance
    sleep 1
done
