package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"net/http"
	"regexp"
	"strings"

	"github.com/gorilla/websocket"
)

// A websocketClient opens a WebSocket to the JSON gateway for each call. Raw paths, such as
// /health, are requested over HTTP/1.1.
type websocketClient struct {
	url    string
	dialer websocket.Dialer
	plain  client
	// etcd never responds to a single request in a WebSocket, because it waits for the end of the
	// body. Such calls go to etcd over HTTP/1.1.
	onlyStreams bool
}

// httpStatus matches the start of an error. A WebSocket has no status for each response.
var httpStatus = regexp.MustCompile(`^HTTP \d+, `)

func newWebsocketClient(url string, config *tls.Config, onlyStreams bool) client {
	return websocketClient{
		url:         "ws" + strings.TrimPrefix(url, "http"),
		dialer:      websocket.Dialer{TLSClientConfig: config, HandshakeTimeout: responseTimeout},
		plain:       newJSONClient(url, config, false),
		onlyStreams: onlyStreams,
	}
}

func (c websocketClient) send(ctx context.Context, call call) stream {
	if call.method == nil {
		return c.plain.send(ctx, call)
	}
	send := c.sendInSocket
	if c.onlyStreams && !call.method.IsStreamingClient() {
		send = c.plain.send
	}
	next := send(ctx, call)
	return func() (string, error) {
		response, err := next()
		if err != nil {
			return "", errors.New(httpStatus.ReplaceAllString(err.Error(), ""))
		}
		return response, nil
	}
}

func (c websocketClient) sendInSocket(ctx context.Context, call call) stream {
	header := http.Header{}
	if call.token != "" {
		// This is how a browser sends a token, because it cannot set other headers.
		header.Set("Sec-WebSocket-Protocol", "Bearer, "+call.token)
	}
	socket, _, err := c.dialer.DialContext(ctx, c.url+call.jsonPath(), header)
	if err != nil {
		return failed(err)
	}
	ctx, cancel := context.WithCancel(ctx)
	context.AfterFunc(ctx, func() { socket.Close() })
	for requests := json.NewDecoder(strings.NewReader(call.body)); requests.More(); {
		var request json.RawMessage
		if err := requests.Decode(&request); err != nil {
			panic("a script has an invalid request: " + err.Error())
		}
		// Ignore the error, because the server may have responded and closed the WebSocket already.
		_ = socket.WriteMessage(websocket.TextMessage, request)
	}
	return func() (string, error) {
		return withTimeout(cancel, func() (string, error) {
			_, message, err := socket.NextReader()
			if err != nil {
				return "", err
			}
			return readJSON(json.NewDecoder(message), http.StatusOK)
		})
	}
}
