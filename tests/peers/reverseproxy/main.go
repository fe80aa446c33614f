// Command reverseproxy runs Go's httputil.ReverseProxy in front of a server, with TLS on both
// sides. Traefik and many gateways are built on it. Its transport offers HTTP/2 and HTTP/1.1.
//
// It prints its port, and serves until its standard input ends.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
)

func main() {
	to := flag.String("to", "", "URL of the backend server")
	cert := flag.String("cert", "", "certificate file, also used to verify the backend")
	key := flag.String("key", "", "private key file")
	flag.Parse()
	target, err := url.Parse(*to)
	if err != nil {
		log.Fatal(err)
	}
	pem, err := os.ReadFile(*cert)
	if err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.Transport = &http.Transport{
		ForceAttemptHTTP2: true,
		TLSClientConfig:   &tls.Config{RootCAs: roots},
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	go func() { log.Fatal(http.ServeTLS(listener, proxy, *cert, *key)) }()
	io.Copy(io.Discard, os.Stdin)
}
