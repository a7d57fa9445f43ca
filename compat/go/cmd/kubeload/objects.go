// This file writes and lists large ConfigMaps. It uses protobuf, as Kubernetes' own components do,
// because JSON would make the API server the bottleneck.

package main

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/url"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

const (
	objectsPath = "/api/v1/namespaces/default/configmaps"
	// magic precedes the envelope of every message.
	magic = "k8s\x00"
	// pageObjects is the page size of Kubernetes' client library.
	pageObjects = 500
)

// field encodes a length-delimited field whose content is the concatenation of `parts`.
func field(number protowire.Number, parts ...[]byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), bytes.Join(parts, nil))
}

// fields returns the contents of all length-delimited fields with this number.
func fields(message []byte, wanted protowire.Number) (found [][]byte) {
	for len(message) > 0 {
		number, kind, length := protowire.ConsumeField(message)
		if length < 0 {
			return nil
		}
		if number == wanted && kind == protowire.BytesType {
			content, _ := protowire.ConsumeBytes(message[protowire.SizeTag(number):])
			found = append(found, content)
		}
		message = message[length:]
	}
	return found
}

// nested follows a path of field numbers. It returns nil if a field is missing.
func nested(message []byte, path ...protowire.Number) []byte {
	for _, number := range path {
		found := fields(message, number)
		if len(found) == 0 {
			return nil
		}
		message = found[0]
	}
	return message
}

func objectName(number int) []byte {
	return fmt.Appendf(nil, "object-%08d", number)
}

// objectData returns data that does not compress, and that a list can verify.
func objectData(number, size int) []byte {
	var seed [32]byte
	binary.LittleEndian.PutUint64(seed[:], uint64(number))
	data := make([]byte, size)
	rand.NewChaCha8(seed).Read(data)
	return data
}

func fill(c *client) (figures, error) {
	kind := field(1, field(1, []byte("v1")), field(2, []byte("ConfigMap")))
	inParallel(16, c.objects, func(number int) {
		binaryData := field(3, field(1, []byte("data")), field(2, objectData(number, c.objectBytes)))
		object := field(2, field(1, field(1, objectName(number))), binaryData)
		c.send(time.Now(), "POST", objectsPath, protobufType, bytes.Join([][]byte{[]byte(magic), kind, object}, nil), io.Discard)
	})
	return figures{}, nil
}

// list reads all objects in pages, and checks that they are those of `fill`.
func list(c *client) (figures, error) {
	var page bytes.Buffer
	count := 0
	for token, more := "", true; more; more = token != "" {
		page.Reset()
		path := fmt.Sprint(objectsPath, "?limit=", pageObjects, "&continue=", url.QueryEscape(token))
		if !c.send(time.Now(), "GET", path, protobufType, nil, &page) {
			return nil, errors.New(c.firstError)
		}
		list := nested(bytes.TrimPrefix(page.Bytes(), []byte(magic)), 2)
		for _, object := range fields(list, 2) {
			if !bytes.Equal(nested(object, 1, 1), objectName(count)) || !bytes.Equal(nested(object, 3, 2), objectData(count, c.objectBytes)) {
				return nil, fmt.Errorf("object %d is missing or wrong", count)
			}
			count++
		}
		token = string(nested(list, 1, 3))
	}
	if count != c.objects {
		return nil, fmt.Errorf("the list has %d objects instead of %d", count, c.objects)
	}
	return figures{}, nil
}
