// Go's net/http, which reads http_proxy.
package main

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
)

func show(method, path string, body io.Reader, header http.Header) {
	request, err := http.NewRequest(method, "http://"+os.Getenv("ADDRESS")+path, body)
	if err != nil {
		log.Fatal(err)
	}
	request.Header = header
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		log.Fatal(err)
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(response.Status, response.ContentLength > 0, response.Header["Set-Cookie"], string(content))
}

func main() {
	large := strings.Repeat("x", 300000)
	show("GET", "/a%2Fb//c?q=a|b", nil, http.Header{"X-Twice": {"1", "2"}, "lower_case": {"kept"}})
	show("POST", "/chunked", io.MultiReader(strings.NewReader(large)), http.Header{})
	show("PUT", "/continue", strings.NewReader(large), http.Header{"Expect": {"100-continue"}})
	show("POST", "/status/308", strings.NewReader("again"), http.Header{})
	show("DELETE", "/empty", nil, http.Header{})
	show("HEAD", "/head", nil, http.Header{})
}
