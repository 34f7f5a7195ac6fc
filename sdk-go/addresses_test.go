package cronoq

import (
	"context"
	"errors"
	"net"
	"testing"
	"testing/synctest"
)

type namedConn struct {
	net.Conn
	address string
}

var errAddressRefused = errors.New("refused")

func dialNamed(ctx context.Context, address string) (net.Conn, error) {
	switch address {
	case "silent":
		<-ctx.Done()
		return nil, ctx.Err()
	case "refusing":
		return nil, errAddressRefused
	}
	return namedConn{address: address}, nil
}

func TestDialAny_ReachesEveryLiveAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reached := map[string]bool{}
		for range 64 {
			conn, err := dialAny(t.Context(), []string{"silent", "refusing", "standby", "leader"}, dialNamed)
			if err != nil {
				t.Fatal(err)
			}
			reached[conn.(namedConn).address] = true
		}
		if len(reached) != 2 {
			t.Errorf("reached %v", reached)
		}
	})
}

func TestDialAny_ReportsARefusal(t *testing.T) {
	_, err := dialAny(t.Context(), []string{"refusing", "refusing"}, dialNamed)
	if !errors.Is(err, errAddressRefused) {
		t.Errorf("got %v", err)
	}
}
