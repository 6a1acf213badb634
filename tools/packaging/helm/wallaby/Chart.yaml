apiVersion: v2
name: wallaby
description: A highly available SQLite cluster
type: application
version: 0.7.0
appVersion: 0.7.0
# PodDisruptionBudget policy/v1 and immutable Secrets are stable from this version on.
kubeVersion: ">=1.21.0-0"
