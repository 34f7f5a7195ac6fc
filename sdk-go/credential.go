package cronoq

import (
	"context"
	"sync"

	"google.golang.org/grpc/metadata"
)

// A client without a token sends the authorization header of each call's context, as a gateway needs.
// Calls then share a request or a stream only if they have the same header.

// credentialOf returns that header, or nothing if the call goes out as the client itself.
func (c *caller) credentialOf(ctx context.Context) string {
	if c.connection.token != "" {
		return ""
	}
	outgoing, _ := metadata.FromOutgoingContext(ctx)
	return cell(outgoing.Get("authorization"), 0)
}

// lifeAs returns the client's life, as a context whose calls carry a result of credentialOf.
func (c *caller) lifeAs(credential string) context.Context {
	if credential == "" {
		return c.life
	}
	return metadata.AppendToOutgoingContext(c.life, "authorization", credential)
}

// asShared returns a context with the metadata of a shared request, for a submit or wait that needs
// a call of its own. Otherwise a header that gRPC refuses would fail a submit only at a full pool.
func (c *caller) asShared(ctx context.Context) context.Context {
	kept := metadata.MD{}
	if credential := c.credentialOf(ctx); credential != "" {
		kept.Set("authorization", credential)
	}
	return metadata.NewOutgoingContext(ctx, kept)
}

// borrowedWaits has the waits of each credential that is in use.
type borrowedWaits struct {
	mu           sync.Mutex
	byCredential map[string]*borrowing
}

type borrowing struct {
	waits *sharedWaits
	end   context.CancelFunc
	calls int
}

// waitsOf returns the waits that a call may share, and a function to call when it has ended.
func (c *Client) waitsOf(ctx context.Context) (*sharedWaits, func()) {
	credential := c.caller.credentialOf(ctx)
	if credential == "" {
		return c.waits, func() {}
	}
	all := &c.borrowed
	all.mu.Lock()
	defer all.mu.Unlock()
	found := all.byCredential[credential]
	if found == nil {
		life, end := context.WithCancel(c.caller.lifeAs(credential))
		found = &borrowing{waits: newSharedWaits(life, c.caller), end: end}
		if all.byCredential == nil {
			all.byCredential = map[string]*borrowing{}
		}
		all.byCredential[credential] = found
	}
	found.calls++
	return found.waits, func() {
		all.mu.Lock()
		defer all.mu.Unlock()
		if found.calls--; found.calls == 0 {
			delete(all.byCredential, credential)
			found.end()
		}
	}
}
