// Package synodgrpc passes a Synod transaction through unary gRPC calls. It works with the Rust library's tonic layer.
package synodgrpc

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// DialOptions returns the interceptors for a connection to methods that join. If a call's context has a transaction, they
// pass it on, and reject a stream. A failed call prevents the commit; see [synod.Discardable].
func DialOptions() []grpc.DialOption {
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(call), grpc.WithChainStreamInterceptor(rejectStream)}
}

// ServerOptions returns the interceptors for a whole server. They make these methods, given as "/package.Service/Method",
// part of their caller's transaction. An error rolls the method back. Do not expose the methods to the public: the
// transaction context is not authenticated.
//
// A call fails with FailedPrecondition, before its handler runs, if it carries a transaction to any other method. So does a
// call to a listed method that is a stream, or a call without a transaction to a [synod.Required] method. An overlap
// has the code Internal. ServerOptions panics if a name is malformed.
func ServerOptions(client *synod.Client, methods synod.Routes) []grpc.ServerOption {
	for method := range methods {
		if !strings.HasPrefix(method, "/") || strings.Count(method, "/") != 2 {
			panic(fmt.Sprintf("synodgrpc: the method %q does not have the form /package.Service/Method", method))
		}
	}
	unary := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		if mode, joins := methods[info.FullMethod]; joins {
			return serve(ctx, client, synod.Route{Name: info.FullMethod, Mode: mode}, req, handler)
		}
		if carriesTransaction(ctx) {
			return nil, toStatus(synod.NotJoined(info.FullMethod, "add the method to synodgrpc.ServerOptions"))
		}
		reply, err := handler(ctx, req)
		return reply, conceal(err, status.Code(err))
	}
	stream := func(server any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
		if _, joins := methods[info.FullMethod]; joins {
			return errStream
		}
		if carriesTransaction(stream.Context()) {
			return toStatus(synod.NotJoined(info.FullMethod, "use a unary method"))
		}
		err := handler(server, stream)
		return conceal(err, status.Code(err))
	}
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(unary), grpc.ChainStreamInterceptor(stream)}
}

var errStream = status.Error(codes.FailedPrecondition,
	"a streaming call cannot take part in a global transaction; use a unary method, or call it with synod.Outside")

func carriesTransaction(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, synod.ContextHeader)) > 0
}

func rejectStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, streamer grpc.Streamer,
	options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if synod.InTransaction(ctx) {
		return nil, errStream
	}
	return streamer(ctx, desc, conn, method, options...)
}

func call(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	options ...grpc.CallOption,
) error {
	if !synod.InTransaction(ctx) {
		return invoke(ctx, method, req, reply, conn, options...)
	}
	var failure error
	err := synod.Call(ctx, http.MethodPost, method, func(ctx context.Context, headers map[string]string) (synod.Response, error) {
		outgoing, _ := metadata.FromOutgoingContext(ctx)
		outgoing = metadata.Join(outgoing)
		for name, value := range headers {
			outgoing.Set(name, fromHeader(name, value))
		}
		var header, trailer metadata.MD
		options = append(slices.Clip(options), grpc.Header(&header), grpc.Trailer(&trailer))
		failure = invoke(metadata.NewOutgoingContext(ctx, outgoing), method, req, reply, conn, options...)
		// A response that has only trailers carries the votes there.
		votes := toHeader(metadata.Join(header, trailer), synod.VotesHeader)
		response := synod.Response{Status: http.StatusOK, Votes: strings.Join(votes, ",")}
		if code := status.Code(failure); code == codes.Aborted || code == codes.Unavailable {
			return response, fmt.Errorf("%w (%w)", failure, synod.ErrRetryable)
		}
		return response, failure
	})
	if failure != nil && !errors.Is(err, synod.ErrOverlap) {
		return failure
	}
	if err != nil {
		return statusError{err}
	}
	return nil
}

// statusError gives one of Synod's errors a gRPC status.
type statusError struct{ error }

func (e statusError) Unwrap() error              { return e.error }
func (e statusError) GRPCStatus() *status.Status { return status.Convert(toStatus(e.error)) }

func serve(
	ctx context.Context, client *synod.Client, route synod.Route, req any, handler grpc.UnaryHandler,
) (reply any, err error) {
	incoming, _ := metadata.FromIncomingContext(ctx)
	header := func(name string) []string { return toHeader(incoming, name) }
	var unavailable error
	votes, err := client.Serve(ctx, http.MethodPost, route, header, func(ctx context.Context) (err error) {
		// A service to which the method passed this on would join too, and its vote would be lost.
		incoming.Delete(synod.ContextHeader)
		reply, err = handler(metadata.NewIncomingContext(ctx, incoming), req)
		if status.Code(err) == codes.Unavailable {
			unavailable = err
			return errors.Join(err, synod.StatusError(http.StatusServiceUnavailable))
		}
		return err
	})
	if votes != "" {
		// This fails if the method has sent its headers. The caller then misses the votes, and aborts.
		grpc.SetHeader(ctx, metadata.Pairs(synod.VotesHeader, fromHeader(synod.VotesHeader, votes)))
	}
	// After a step it becomes Aborted, which proxies do not repeat.
	if unavailable != nil && synod.HTTPStatus(err) == http.StatusServiceUnavailable {
		return nil, unavailable
	}
	// In the test mode, a call carries no metadata.
	if !carriesTransaction(ctx) && (route.Mode != synod.Required || !standin.IsOn()) {
		return reply, conceal(err, status.Code(toStatus(err)))
	}
	return reply, toStatus(err)
}

// conceal hides one of Synod's errors from a client that has sent no transaction. It returns other errors as they are.
func conceal(err error, code codes.Code) error {
	if !errors.As(err, new(*synod.Error)) {
		return err
	}
	return status.Error(code, synod.PublicMessage(err))
}

func toStatus(err error) error {
	var own *synod.Error
	switch {
	case !errors.As(err, &own):
		return err
	case errors.Is(err, synod.ErrInDoubt):
		return status.Error(codes.Unknown, err.Error())
	case own.Kind == synod.ErrOverlap:
		return status.Error(codes.Internal, own.Message)
	case own.Kind == synod.ErrRetryable:
		return status.Error(codes.Aborted, own.Message)
	case own.Reason == "deadline":
		return status.Error(codes.DeadlineExceeded, own.Message)
	}
	return status.Error(codes.FailedPrecondition, own.Message)
}

// grpc-go holds the values of binary headers decoded.
func fromHeader(name, value string) string {
	if !strings.HasSuffix(name, "-bin") {
		return value
	}
	decoded, _ := base64.RawStdEncoding.DecodeString(strings.TrimRight(value, "="))
	return string(decoded)
}

// toHeader returns the values of a header as HTTP has them.
func toHeader(md metadata.MD, name string) []string {
	values := slices.Clone(md.Get(name))
	for index, value := range values {
		if strings.HasSuffix(name, "-bin") {
			values[index] = base64.RawStdEncoding.EncodeToString([]byte(value))
		}
	}
	return values
}
