package cronoq

import (
	"cmp"
	"context"
	"math/rand/v2"
	"net"
	"time"
)

// nextAddressAfter is how long an address may stay silent before the next is tried beside it.
const nextAddressAfter = 250 * time.Millisecond

// dialHost connects to one of a host's addresses at random. In the resolver's order, a standby at
// the first address would get every connection (RR-08).
func dialHost(ctx context.Context, target string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(target)
	if err != nil {
		return nil, err
	}
	addresses, err := net.DefaultResolver.LookupHost(ctx, host)
	if err != nil {
		return nil, err
	}
	return dialAny(ctx, addresses, func(ctx context.Context, address string) (net.Conn, error) {
		// As gRPC's own dialer, this leaves the timing of TCP keepalive to the system.
		dialer := net.Dialer{KeepAliveConfig: net.KeepAliveConfig{Enable: true, Idle: -1, Interval: -1, Count: -1}}
		return dialer.DialContext(ctx, "tcp", net.JoinHostPort(address, port))
	})
}

// dialAny overlaps the tries: an address that drops packets would use up the timeout.
func dialAny(
	ctx context.Context, addresses []string, dial func(context.Context, string) (net.Conn, error),
) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type outcome struct {
		conn net.Conn
		err  error
	}
	outcomes, returned := make(chan outcome), make(chan struct{})
	defer close(returned)
	order := rand.Perm(len(addresses))
	var failure error
	for open := 0; open > 0 || len(order) > 0; {
		var next <-chan time.Time
		if len(order) > 0 {
			go func(address string) {
				conn, err := dial(ctx, address)
				select {
				case outcomes <- outcome{conn, err}:
				case <-returned:
					if err == nil {
						_ = conn.Close() // Another address has won.
					}
				}
			}(addresses[order[0]])
			open, order, next = open+1, order[1:], time.After(nextAddressAfter)
		}
		select {
		case got := <-outcomes:
			if got.err == nil {
				return got.conn, nil
			}
			open, failure = open-1, got.err
		case <-next:
		}
	}
	return nil, cmp.Or[error](failure, &net.AddrError{Err: "the name has no address"})
}
