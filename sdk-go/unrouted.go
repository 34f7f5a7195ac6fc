package cronoq

import (
	"context"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A proxy may answer HTTP 404 while its server restarts. gRPC calls that UNIMPLEMENTED, the sign of an
// old server, so every connection corrects the status before anything reads it (RR-06).

const noRoute = "a proxy or web server answered HTTP 404: it has no route to a cronoq server at this endpoint"

// explainUnrouted turns a plain HTTP 404 into UNAVAILABLE, not executed. gRPC hides the response's
// headers, so a test pins its text.
func explainUnrouted(err error) error {
	if status.Code(err) != codes.Unimplemented ||
		!strings.HasPrefix(status.Convert(err).Message(), "unexpected HTTP status code received from server: 404") {
		return err
	}
	return unsentError{status.Error(codes.Unavailable, noRoute)}
}

func invokeRouted(
	ctx context.Context, method string, request, answer any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	return explainUnrouted(invoke(ctx, method, request, answer, conn, options...))
}

func openRouted(
	ctx context.Context, description *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	open grpc.Streamer, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, description, conn, method, options...)
	if err != nil {
		return nil, err
	}
	return routedStream{stream}, nil
}

type routedStream struct{ grpc.ClientStream }

// RecvMsg reads the next answer, or the stream's status.
func (s routedStream) RecvMsg(message any) error {
	return explainUnrouted(s.ClientStream.RecvMsg(message))
}
