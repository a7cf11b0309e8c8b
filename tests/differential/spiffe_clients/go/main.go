// Command spiffeclient uses go-spiffe as a workload, and as both ends of a bundle endpoint.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/federation"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// call prints the certificate's serial number and the response for each URL on standard input.
func call(ctx context.Context, server spiffeid.ID) {
	source := must(workloadapi.NewX509Source(ctx))
	config := tlsconfig.MTLSClientConfig(source, source, tlsconfig.AuthorizeID(server))
	transport := &http.Transport{TLSClientConfig: config, DisableKeepAlives: true, ForceAttemptHTTP2: true}
	client := http.Client{Transport: transport, Timeout: time.Minute}
	for urls := bufio.NewScanner(os.Stdin); urls.Scan(); {
		serial := must(source.GetX509SVID()).Certificates[0].SerialNumber
		fmt.Println(serial, string(must(io.ReadAll(must(client.Get(urls.Text())).Body))))
	}
}

// verify checks a token of its own, and then prints the subject of each token on standard input.
func verify(ctx context.Context, own spiffeid.ID) {
	source := must(workloadapi.NewJWTSource(ctx))
	svid := must(source.FetchJWTSVID(ctx, jwtsvid.Params{Audience: "vault", Subject: own}))
	must(workloadapi.ValidateJWTSVID(ctx, svid.Marshal(), "vault"))
	for tokens := bufio.NewScanner(os.Stdin); tokens.Scan(); {
		fmt.Println(must(jwtsvid.ParseAndValidate(tokens.Text(), source, []string{"vault"})).ID)
	}
}

// fetch returns what a bundle endpoint serves.
func fetch(ctx context.Context, server spiffeid.ID, url, roots string) *spiffebundle.Bundle {
	auth := federation.WithSPIFFEAuth(must(x509bundle.Load(server.TrustDomain(), roots)), server)
	return must(federation.FetchBundle(ctx, server.TrustDomain(), url, auth))
}

// serve runs a bundle endpoint. It reads its files for each request.
func serve(domain spiffeid.TrustDomain, address, roots, keyPair string) {
	handle := func(response http.ResponseWriter, request *http.Request) {
		bundle := spiffebundle.FromX509Bundle(must(x509bundle.Load(domain, roots)))
		bundle.SetRefreshHint(time.Minute)
		must(federation.NewHandler(domain, bundle)).ServeHTTP(response, request)
	}
	load := func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
		pair, err := tls.LoadX509KeyPair(keyPair, keyPair)
		return &pair, err
	}
	listener := must(tls.Listen("tcp", address, &tls.Config{GetCertificate: load}))
	fmt.Println("listening")
	log.Fatal(http.Serve(listener, http.HandlerFunc(handle)))
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	server, args := spiffeid.RequireFromString(os.Args[2]), os.Args[3:]
	switch os.Args[1] {
	case "call":
		call(ctx, server)
	case "fetch":
		fmt.Print(string(must(fetch(ctx, server, args[0], args[1]).X509Bundle().Marshal())))
	case "keys":
		for id := range fetch(ctx, server, args[0], args[1]).JWTAuthorities() {
			fmt.Println(id)
		}
	case "verify":
		verify(ctx, server)
	case "serve":
		serve(server.TrustDomain(), args[0], args[1], args[2])
	}
}
