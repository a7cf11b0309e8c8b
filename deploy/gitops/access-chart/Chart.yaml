apiVersion: v2
name: isthmus-access
description: Who may call one workload, as AuthorizationPolicies
version: 0.1.0
