apiVersion: v2
name: verdict
description: Transaction manager for two-phase commit, sagas and outboxes
# The chart has numbers of its own. appVersion is the version of Verdict that it comes with.
version: 0.4.0
appVersion: "0.3.0"
# For ordinals that start at 1, and the label with a pod's ordinal.
kubeVersion: ">=1.28.0-0"
