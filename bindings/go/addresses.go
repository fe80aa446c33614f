package kvnode

import (
	"context"
	"net"
	"net/url"
)

// addresses goes through each address of each endpoint in turn. One name may stand for several
// members, and net.Dialer would stay with a frozen one, which still accepts connections.
type addresses struct {
	endpoints []*url.URL // the first is the next to look up
	untried   []string   // of the endpoint that was looked up last
}

// next returns the host:port to try.
func (a *addresses) next(ctx context.Context) (string, error) {
	for len(a.untried) == 0 {
		endpoint := a.endpoints[0]
		a.endpoints = append(a.endpoints[1:], endpoint)
		hosts, err := net.DefaultResolver.LookupHost(ctx, endpoint.Hostname())
		if err != nil {
			return "", connectionLost(err)
		}
		for _, host := range hosts {
			a.untried = append(a.untried, net.JoinHostPort(host, endpoint.Port()))
		}
	}
	address := a.untried[0]
	a.untried = a.untried[1:]
	return address, nil
}
