package cronoq

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"os"
	"slices"
	"strings"
	"time"
)

const (
	keepaliveMin = 10 * time.Second
	// messageRoom is how many bytes of a message are kept free around one payload or output.
	messageRoom = 64 * 1024
	// forever caps durations in options, so that sums with them cannot overflow.
	forever = 365 * 24 * time.Hour
)

// TLSOptions names the files for TLS. They are read for each connection.
type TLSOptions struct {
	// CA holds the certificates to trust, PEM; empty means the system's.
	CA string
	// Cert is this side's certificate chain, PEM, for servers that ask for one.
	Cert string
	// Key is its private key, PEM.
	Key string
}

// Backoff bounds the exponential backoff with full jitter.
type Backoff struct {
	// Initial is the upper end of the first delay; 100 ms when zero.
	Initial time.Duration
	// Maximum is the upper end that no delay exceeds; 5 s when zero.
	Maximum time.Duration
}

// Keepalive says how a dead connection is detected.
type Keepalive struct {
	// Interval is the silence before a ping; 20 s when zero, at least 10 s, since servers close on
	// pings that come too often.
	Interval time.Duration
	// Timeout is the wait for the answer; 10 s when zero.
	Timeout time.Duration
}

// ClientOptions are the options of a [Client]. The zero value is the default of each.
type ClientOptions struct {
	// Endpoint is host:port, http://… or https://…; when empty, CRONOQ_ENDPOINT or 127.0.0.1:7070.
	Endpoint string
	// Token is a bearer token; CRONOQ_TOKEN when empty. It is never printed or logged.
	Token string `json:"-"`
	// TLS names files for TLS; with https:// alone the system's certificates are trusted.
	TLS *TLSOptions
	// Backoff bounds the delays between tries.
	Backoff Backoff
	// ConnectTimeout is the time to get a connection; 5 s when zero. gRPC extends it to a longer backoff.
	ConnectTimeout time.Duration
	// Keepalive says how a dead connection is detected.
	Keepalive Keepalive
	// Codec encodes and decodes payloads and outputs; JSON when nil.
	Codec Codec
	// MaxMessageBytes is the largest message that is built; 4 MiB when zero. The server's limit must
	// not be smaller.
	MaxMessageBytes int
	// Deadline is the time that a call may take with all its tries when its context has no deadline;
	// 60 s when zero. Wait and Result have none unless their context does.
	Deadline time.Duration
	// MaxWait is the length of one long poll of a wait; 60 s when zero. The server's max_wait_s or
	// less.
	MaxWait time.Duration
	// MaxTasksPerBatch bounds the tasks of one request; 1000 when zero.
	MaxTasksPerBatch int
	// TraceContext supplies the W3C trace context of each task that has none, with the context of
	// the call that submits it; nil disables this. The module cronoqotel has one for OpenTelemetry.
	TraceContext func(ctx context.Context) map[string]string `json:"-"`
	// OnSubmit is called as a submission begins, with the context of the call; what it returns is
	// called with the error, or nil, as it ends. The module cronoqotel has one for OpenTelemetry.
	OnSubmit func(ctx context.Context, submission *Submission) (ended func(error)) `json:"-"`
	// Logger logs when the server cannot be reached and when it is back, and warnings about
	// schedules; slog.Default() when nil.
	Logger *slog.Logger `json:"-"`
}

// Submission is one call that submits tasks, as ClientOptions.OnSubmit sees it.
type Submission struct {
	// Operation is submit, submit_many or submit_batch.
	Operation string
	// Tasks are the tasks.
	Tasks []TaskSpec
	// TraceContext goes with each task that has none; set it as the submission begins.
	TraceContext map[string]string
	// TaskIDs are, once it has ended without an error, the id of each task; 0 where it was refused.
	TaskIDs []uint64
}

// hiddenToken stands for a token wherever options are printed.
const hiddenToken = "(hidden)"

// Format prints the options without their token.
func (o ClientOptions) Format(state fmt.State, verb rune) {
	type plain ClientOptions // Without this method.
	if o.Token != "" {
		o.Token = hiddenToken
	}
	fmt.Fprintf(state, fmt.FormatString(state, verb), plain(o))
}

// Interceptor is called around every handler; it calls next, once, and returns what next returned or
// another end of the attempt. Like a handler, it cannot override a durable wait or a step's retry.
type Interceptor func(ctx context.Context, attempt *Attempt, next func(context.Context) error) error

// WorkerOptions are the options of a [Worker]. The zero value is the default of each.
type WorkerOptions struct {
	// Endpoint is host:port, http://… or https://…; when empty, CRONOQ_ENDPOINT or 127.0.0.1:7070.
	Endpoint string
	// Token is a bearer token; CRONOQ_TOKEN when empty. It is never printed or logged.
	Token string `json:"-"`
	// TLS names files for TLS; with https:// alone the system's certificates are trusted.
	TLS *TLSOptions
	// Backoff bounds the delays between connections.
	Backoff Backoff
	// ConnectTimeout is the time to get a connection; 5 s when zero. gRPC extends it to a longer backoff.
	ConnectTimeout time.Duration
	// Keepalive says how a dead connection is detected.
	Keepalive Keepalive
	// Codec encodes and decodes payloads and outputs; JSON when nil.
	Codec Codec
	// MaxMessageBytes is the largest message until a server names its own; 4 MiB when zero.
	MaxMessageBytes int

	// Pool is the pool to work for; empty is the server's default.
	Pool string
	// Slots is how many attempts may run at once; 1 when zero.
	Slots int
	// Prefetch is how many more tasks may wait in the worker for a slot, so that short handlers need not
	// wait for the server; none when zero.
	Prefetch int
	// Name is shown in listings and identifies nothing; host and process id when empty.
	Name string
	// Labels are what this worker can do; tasks may ask for labels.
	Labels map[string]string
	// InsecureRedirectHTTP sends the token over plain http when following a redirect.
	InsecureRedirectHTTP bool
	// DrainTimeout is the time that running attempts get when the worker stops; 30 s when zero.
	DrainTimeout time.Duration
	// SessionReset is the length of a session that resets the backoff; 50 s when zero.
	SessionReset time.Duration
	// HealthAddr is the host:port at which a running worker answers /healthz and /readyz; none when empty.
	HealthAddr string
	// NoDeclareKinds keeps the worker from declaring the options and schemas of the kinds that it handles.
	NoDeclareKinds bool

	// Interceptors are called around every handler, the first outermost.
	Interceptors []Interceptor `json:"-"`
	// OnConnect is called with the endpoint when a server accepted the worker.
	OnConnect func(endpoint string) `json:"-"`
	// OnDisconnect is called with endpoint and reason when such a stream ended.
	OnDisconnect func(endpoint, reason string) `json:"-"`
	// OnRedirect is called with the endpoint of a redirect, and why it is not followed (empty if it
	// is).
	OnRedirect func(endpoint, refused string) `json:"-"`
	// OnAbort is called with attempt and reason when a handler is asked to stop.
	OnAbort func(attempt *Attempt, reason string) `json:"-"`
	// Logger receives the worker's log; slog.Default() when nil.
	Logger *slog.Logger `json:"-"`
}

// Format prints the options without their token.
func (o WorkerOptions) Format(state fmt.State, verb rune) {
	type plain WorkerOptions // Without this method.
	if o.Token != "" {
		o.Token = hiddenToken
	}
	fmt.Fprintf(state, fmt.FormatString(state, verb), plain(o))
}

// connectOptions is what every connection to a server needs, with the defaults filled in.
type connectOptions struct {
	endpoint       endpoint
	token          string
	tls            *TLSOptions
	backoff        Backoff
	connectTimeout time.Duration
	keepalive      Keepalive

	registerTimeout time.Duration // A worker's first wait for Registered.
}

const (
	defaultEndpoint        = "127.0.0.1:7070"
	defaultBackoffInitial  = 100 * time.Millisecond
	defaultBackoffMax      = 5 * time.Second
	defaultConnectTimeout  = 5 * time.Second
	defaultKeepalive       = 20 * time.Second
	defaultKeepaliveWait   = 10 * time.Second
	defaultMaxMessageBytes = 4 * 1024 * 1024
	defaultDeadline        = 60 * time.Second
	defaultMaxWait         = 60 * time.Second
	defaultMaxTasks        = 1000
	defaultSlots           = 1
	defaultDrainTimeout    = 30 * time.Second
	defaultSessionReset    = 50 * time.Second
)

// or returns the value, or the default when it is zero.
func or[T comparable](value, fallback T) T {
	var zero T
	if value == zero {
		return fallback
	}
	return value
}

// orEnvironment fills an endpoint and a token that are empty from the environment. A variable that was
// read from a file often ends with a line break.
func orEnvironment(endpoint, token string) (string, string) {
	variable := func(name string) string { return strings.TrimSpace(os.Getenv(name)) }
	return cmp.Or(endpoint, variable("CRONOQ_ENDPOINT"), defaultEndpoint), or(token, variable("CRONOQ_TOKEN"))
}

// durationOr is [or] for durations, capped at forever.
func durationOr(value, fallback time.Duration) time.Duration {
	return min(or(value, fallback), forever)
}

func inRange(option string, value int, lowest, highest int64) *Error {
	switch {
	case int64(value) < lowest:
		return invalidField(option, "must be at least %d, not %d", lowest, value)
	case int64(value) > highest:
		return invalidField(option, "must be at most %d, not %d", highest, value)
	}
	return nil
}

func positive(option string, value time.Duration) *Error {
	if value <= 0 {
		return invalidField(option, "must be positive, not %s", value)
	}
	return nil
}

// filled returns the options with their defaults; it fails when one is out of its range.
func (o ClientOptions) filled() (ClientOptions, connectOptions, error) {
	o.Endpoint, o.Token = orEnvironment(o.Endpoint, o.Token)
	o.MaxMessageBytes = or(o.MaxMessageBytes, defaultMaxMessageBytes)
	o.Deadline = durationOr(o.Deadline, defaultDeadline)
	o.MaxWait = durationOr(o.MaxWait, defaultMaxWait)
	o.MaxTasksPerBatch = or(o.MaxTasksPerBatch, defaultMaxTasks)
	if o.Codec == nil {
		o.Codec = JSONCodec{}
	}
	o.Logger = or(o.Logger, defaultLogger)
	if err := cmp.Or(
		inRange("MaxMessageBytes", o.MaxMessageBytes, messageRoom+1, math.MaxInt),
		inRange("MaxTasksPerBatch", o.MaxTasksPerBatch, 1, math.MaxInt),
		positive("Deadline", o.Deadline), positive("MaxWait", o.MaxWait),
	); err != nil {
		return o, connectOptions{}, err
	}
	connection, err := connectOptions{
		token: o.Token, tls: o.TLS, backoff: o.Backoff,
		connectTimeout: o.ConnectTimeout, keepalive: o.Keepalive,
	}.filled(o.Endpoint)
	return o, connection, err
}

// filled returns the options with their defaults; it fails when one is out of its range.
func (o WorkerOptions) filled() (WorkerOptions, connectOptions, error) {
	o.Endpoint, o.Token = orEnvironment(o.Endpoint, o.Token)
	o.MaxMessageBytes = or(o.MaxMessageBytes, defaultMaxMessageBytes)
	o.Slots = or(o.Slots, defaultSlots)
	o.DrainTimeout = durationOr(o.DrainTimeout, defaultDrainTimeout)
	o.SessionReset = durationOr(o.SessionReset, defaultSessionReset)
	o.Labels = maps.Clone(o.Labels)
	o.Interceptors = slices.Clone(o.Interceptors)
	if o.Codec == nil {
		o.Codec = JSONCodec{}
	}
	if o.Logger == nil {
		o.Logger = defaultLogger
	}
	if o.Name == "" {
		host, err := os.Hostname()
		if err != nil {
			host = "unknown"
		}
		o.Name = fmt.Sprintf("%s:%d", strings.ToValidUTF8(host, "?"), os.Getpid())
	}
	if err := cmp.Or(
		inRange("Slots", o.Slots, 1, math.MaxUint32),
		inRange("Prefetch", o.Prefetch, 0, math.MaxUint32),
		inRange("MaxMessageBytes", o.MaxMessageBytes, messageRoom+1, math.MaxInt),
		positive("DrainTimeout", o.DrainTimeout), positive("SessionReset", o.SessionReset),
	); err != nil {
		return o, connectOptions{}, err
	}
	if err := cmp.Or(
		validateText("Pool", o.Pool), validateText("Name", o.Name), validatePairs("Labels", o.Labels),
	); err != nil {
		return o, connectOptions{}, err
	}
	connection, err := connectOptions{
		token: o.Token, tls: o.TLS, backoff: o.Backoff,
		connectTimeout: o.ConnectTimeout, keepalive: o.Keepalive,
	}.filled(o.Endpoint)
	return o, connection, err
}

// isUnsendable reports whether gRPC metadata cannot carry a character of a token.
func isUnsendable(letter rune) bool { return letter <= ' ' || letter > '~' }

func (o connectOptions) filled(configured string) (connectOptions, error) {
	o.backoff.Initial = durationOr(o.backoff.Initial, defaultBackoffInitial)
	o.backoff.Maximum = durationOr(o.backoff.Maximum, max(defaultBackoffMax, o.backoff.Initial))
	o.connectTimeout = durationOr(o.connectTimeout, defaultConnectTimeout)
	o.registerTimeout = registerTimeout
	o.keepalive.Interval = durationOr(o.keepalive.Interval, defaultKeepalive)
	o.keepalive.Timeout = durationOr(o.keepalive.Timeout, defaultKeepaliveWait)
	switch {
	case strings.ContainsFunc(o.token, isUnsendable):
		return o, errors.New("cronoq: token: must be printable ASCII without spaces")
	case o.backoff.Initial < 0 || o.backoff.Maximum < o.backoff.Initial:
		return o, errors.New("cronoq: backoff: must satisfy 0 < initial <= maximum")
	case o.connectTimeout < 0:
		return o, errors.New("cronoq: connect timeout must be positive")
	case o.keepalive.Interval < keepaliveMin:
		return o, fmt.Errorf("cronoq: keepalive: interval is below %s", keepaliveMin)
	case o.keepalive.Timeout < 0:
		return o, errors.New("cronoq: keepalive: timeout must be positive")
	case o.tls != nil && (o.tls.Cert == "") != (o.tls.Key == ""):
		return o, errors.New("cronoq: tls: cert and key must be set together")
	case o.tls != nil && strings.Contains(o.tls.CA+o.tls.Cert+o.tls.Key, "-----BEGIN"):
		// The key would otherwise be logged as the name of a missing file.
		return o, errors.New("cronoq: tls: ca, cert and key are paths of files, not their contents")
	}
	parsed, err := parseConfigured(or(configured, defaultEndpoint), o.tls != nil)
	if err != nil {
		return o, fmt.Errorf("cronoq: %w", err)
	}
	o.endpoint = parsed
	if o.tls != nil {
		o.tls = new(*o.tls)
	}
	return o, nil
}
