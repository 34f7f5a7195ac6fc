package cronoq

import (
	"log/slog"
	"sync/atomic"
	"time"
)

const (
	// slowConnect is how long a connection attempt may stay unanswered before that is logged.
	slowConnect = 3 * time.Second
	noAnswerYet = "no answer yet"
)

// outageLog logs one warning when a server becomes unreachable and one when it is back.
type outageLog struct {
	logger *slog.Logger
	isDown atomic.Bool
}

func (o *outageLog) failed(endpoint, cause string) {
	if o.isDown.CompareAndSwap(false, true) {
		o.logger.Warn("cronoq: cannot reach " + endpoint + ": " + cause + "; retrying")
	}
}

// connected ends an outage and reports whether there was one.
func (o *outageLog) connected(endpoint string) bool {
	wasDown := o.isDown.CompareAndSwap(true, false)
	if wasDown {
		o.logger.Warn("cronoq: connected to " + endpoint)
	}
	return wasDown
}
