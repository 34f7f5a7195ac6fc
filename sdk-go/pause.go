package cronoq

import (
	"runtime"
	"syscall"
	"time"
)

// Short waits that the SDK adds to a handler's calls, while the handler may hold a mutex.

// bubblePause is the real time that such a wait takes under testing/synctest.
const bubblePause = 10 * time.Millisecond

// pause waits for a time, or until a channel is closed.
//
// In a synctest bubble it does not wait for the clock, which stands still while any goroutine waits for
// a mutex. Nothing outside may wake a goroutine in a bubble, so it yields instead.
func pause(limit time.Duration, done <-chan struct{}) {
	if now := time.Now(); now != now.Round(0) { // A bubble's clock has no monotonic reading.
		select {
		case <-done:
		case <-time.After(limit):
		}
		return
	}
	for began := systemTime(); (systemTime() - began).Abs() < bubblePause; runtime.Gosched() {
		select {
		case <-done:
			return
		default:
		}
	}
}

// systemTime is the time since 1970, even in a bubble.
func systemTime() time.Duration {
	var now syscall.Timeval
	_ = syscall.Gettimeofday(&now) // It fails only for a bad address.
	return time.Duration(now.Sec)*time.Second + time.Duration(now.Usec)*time.Microsecond
}
