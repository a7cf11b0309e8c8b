apiVersion: isthmus.dev/v1
kind: OidcIssuer
metadata: {name: cloud}
spec:
  url: offline
  jwks: '{"keys": [{"kty": "EC", "crv": "P-256", "x": "Uk1vczcrGP2vJMJIaFb2Pb5sYTNU0rswNOAlSU2_oi4", "y": "X1kd_dIwGMgUHguiHC0NipPKcgE6OL91hnNW_bV1sKo"}]}'
---
apiVersion: isthmus.dev/v1
kind: OidcBinding
metadata: {name: batch}
spec: {issuer: cloud, claims: [{claim: [cloud, project], value: shop}], nameClaim: sub, namespace: shop, serviceAccount: batch, renewWithToken: true}
---
apiVersion: isthmus.dev/v1
kind: OidcBinding
metadata: {name: retired}
spec: {issuer: cloud, claims: [{claim: sub, value: cron}], namespace: shop, serviceAccount: cron, renewWithToken: true}
---
apiVersion: isthmus.dev/v1
kind: OidcBinding
metadata: {name: team}
spec: {issuer: cloud, claims: [{claim: groups, value: shop}], role: operate, tenant: shop}
