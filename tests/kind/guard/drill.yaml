apiVersion: isthmus.dev/v1
kind: Drill
metadata: {name: guarded}
spec: {region: __REGION__, for: 10m, force: true, maxP99: 500ms}
