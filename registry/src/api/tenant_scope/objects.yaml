# Objects that an operator of the tenant shop applies, by default as shop/pay. `refused` is part of the expected error.
apiVersion: networking.istio.io/v1
kind: VirtualService
spec: {hosts: [pay], http: [{route: [{destination: {host: pay.cart}}]}]}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
spec: {hosts: [pay.bank.svc.cluster.local], exportTo: [.], http: [{route: [{destination: {host: pay}}]}]}
refused: pay.bank is not in your tenant
---
apiVersion: networking.istio.io/v1
kind: VirtualService
spec: {hosts: [pay], http: [{route: [{destination: {host: pay.bank}}]}]}
refused: pay.bank is not in your tenant
---
apiVersion: networking.istio.io/v1
kind: VirtualService
spec: {hosts: [pay], http: [{route: [{destination: {host: pay}}], mirror: {host: pay.bank}}]}
refused: pay.bank is not in your tenant
---
apiVersion: networking.istio.io/v1
kind: VirtualService
spec: {hosts: [pay], http: [{delegate: {name: pay, namespace: bank}}]}
refused: bank/pay
---
apiVersion: networking.istio.io/v1
kind: VirtualService
spec: {exportTo: [.], http: [{route: [{destination: {host: pay.future}}]}]}
refused: not one of your services
---
apiVersion: networking.istio.io/v1
kind: VirtualService
spec: {hosts: ["*.svc.cluster.local"], http: [{route: [{destination: {host: pay}}]}]}
refused: exportTo
---
apiVersion: networking.istio.io/v1
kind: VirtualService
spec: {hosts: [www.example.com], gateways: [bank/public], http: [{route: [{destination: {host: pay}}]}]}
refused: Gateway bank/public
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
spec: {host: pay}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
spec: {host: pay.bank}
refused: pay.bank is not in your tenant
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
spec: {host: example.com}
refused: exportTo
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
spec: {host: example.com, exportTo: [., cart]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
spec: {hosts: [api.bank.example], exportTo: [.]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
spec: {hosts: [api.example.com]}
refused: exportTo
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
spec: {hosts: [api.example.com], exportTo: [., bank]}
refused: exportTo
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
spec: {hosts: [pay.bank], exportTo: [.]}
refused: pay.bank is not in your tenant
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
spec: {parentRefs: [{group: "", kind: Service, name: pay, namespace: shop}, {name: public}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
spec: {parentRefs: [{group: "", kind: Service, name: pay, namespace: bank}]}
refused: pay.bank is not in your tenant
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
spec: {parentRefs: [{name: public, namespace: bank}]}
refused: Gateway bank/public
---
apiVersion: networking.istio.io/v1
kind: Gateway
spec: {selector: {istio: ingressgateway}, servers: [{port: {number: 80, name: http, protocol: HTTP}, hosts: ["*"]}]}
refused: this kind
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
spec: {address: 10.0.0.1}
refused: this kind
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
spec: {rules: [{from: [{source: {namespaces: [bank]}}]}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: all, namespace: istio-system}
spec: {}
refused: namespace istio-system
---
apiVersion: isthmus.dev/v1
kind: ServiceExport
spec: {to: [us]}
---
apiVersion: isthmus.dev/v1
kind: ServiceExport
metadata: {name: pay, namespace: bank}
spec: {to: [us]}
refused: namespace bank
---
apiVersion: isthmus.dev/v1
kind: Tenant
metadata: {name: shop}
spec: {namespaces: [shop, blog]}
refused: this kind
