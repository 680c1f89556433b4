# Runs before each start of a node's pod. Takes the arguments of `verdict bootstrap`.
# Pods that have lost their volumes must not form a second cluster, so the permission ends at a fixed time.
set -eu
if [ "$(date +%s)" -lt "$(cat /etc/verdict/config/formUntil)" ]; then
    verdict bootstrap --if-new "$@"
fi
