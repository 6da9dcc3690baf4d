#!/bin/sh
# Replaces the pods of the StatefulSet dkv that are older than its template, and waits until all are ready.
# It evicts pods and never deletes one, so the disruption budget applies. The budget counts only pods, so the script
# also asks the cluster, which knows of voters that have no pod or are falling behind, and of broken links.
set -eu

if [ $# -lt 1 ] || [ $# -gt 2 ]; then
    echo "usage: $0 NAMESPACE [SECONDS]" >&2
    exit 2
fi
namespace=$1
deadline=$(($(date +%s) + ${2:-900}))
pause_s=3

set_fields='{.metadata.generation},{.status.observedGeneration},{.status.updateRevision},{.spec.replicas},{.status.availableReplicas}'
pod_fields='{.metadata.name},{.metadata.labels.controller-revision-hash},{.status.conditions[?(@.type=="Ready")].status},{.metadata.deletionTimestamp}'

# Succeeds if the cluster can lose a voter, or has lost this pod already. The ready pod $witness is asked.
can_spare() {
    verdict=$(kubectl -n "$namespace" exec "$witness" -c dkv -- dkv nodes | tail -n 1)
    case $verdict in
        # A voter that is falling behind or does not answer may still vote, so it may go only if nothing else is wrong.
        *"the cluster can lose "[1-9]* | "$1 is falling behind"* | "$1 does not answer:"*) return 0 ;;
    esac
    unreached=${verdict%%, and *}
    case $unreached, in
        *"does not reach"*" $1"[,:]*) return 0 ;;
    esac
    echo "not replacing $1: ${verdict:-$witness did not say what the cluster can lose}" >&2
    return 1
}

evict() {
    # If no pod is ready, there is no majority to keep.
    if [ -n "$witness" ] && ! can_spare "$1"; then
        return 0
    fi
    if printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$1" |
        kubectl create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" -f - > /dev/null; then
        echo "replacing $1"
    fi
}

# Without the budget, every eviction would be granted.
kubectl -n "$namespace" get poddisruptionbudget dkv > /dev/null

while [ "$(date +%s)" -lt "$deadline" ]; do
    statefulset=$(kubectl -n "$namespace" get statefulset dkv -o jsonpath="$set_fields")
    pods=$(kubectl -n "$namespace" get pods -l app.kubernetes.io/name=dkv -o jsonpath="{range .items[*]}$pod_fields {end}")
    IFS=, read -r generation observed wanted replicas available <<END
$statefulset
END
    ready=0 next='' broken='' witness=''
    for pod in $pods; do
        IFS=, read -r name revision is_ready deleted <<END
$pod
END
        if [ -n "$deleted" ]; then
            continue
        elif [ "$is_ready" = True ]; then
            ready=$((ready + 1))
            witness=$name
            [ "$revision" = "$wanted" ] || next=$name
        elif [ "$revision" != "$wanted" ]; then
            broken="$broken $name"
        fi
    done

    # Until the controller has seen the template, the wanted revision is that of an earlier one.
    if [ "$observed" = "$generation" ]; then
        # Old pods that are down go first, since the new template may be what fixes them.
        for name in $broken; do
            evict "$name"
        done
        if [ "$ready" = "$replicas" ] && [ "${available:-0}" = "$replicas" ]; then
            if [ -z "$next" ]; then
                echo "all $replicas pods are up to date and ready"
                exit 0
            fi
            evict "$next"
        fi
    fi
    sleep "$pause_s"
done

echo "$0: the time is over, and not all pods are up to date and ready. Fix that and run this again." >&2
kubectl -n "$namespace" get pods -l app.kubernetes.io/name=dkv >&2
exit 1
