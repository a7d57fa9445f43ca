package cluster

import (
	"crypto/tls"
	"slices"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

// clientName is the common name in the client certificate, which is also the clients' user name.
const clientName = "client"

// createCertificates writes NAME.pem and NAME.key for the CA, the members and the clients. It
// returns the TLS configuration for clients.
func (c *Cluster) createCertificates() (*tls.Config, error) {
	create := func(name string, options ...string) []string {
		return slices.Concat([]string{
			"openssl", "req", "-x509", "-noenc", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256",
			"-days", "365", "-subj", "/CN=" + name, "-out", c.path(name + ".pem"), "-keyout", c.path(name + ".key"),
		}, options)
	}
	issue := func(name, extension string) []string {
		return create(name, "-CA", c.path("ca.pem"), "-CAkey", c.path("ca.key"),
			"-addext", "basicConstraints=CA:FALSE", "-addext", extension)
	}
	commands := [][]string{create("ca"), issue(clientName, "extendedKeyUsage=clientAuth")}
	for _, m := range c.Members {
		commands = append(commands, issue(m.Name, "subjectAltName=IP:"+m.IP()))
	}
	for _, command := range commands {
		if err := run(command...); err != nil {
			return nil, err
		}
	}
	return transport.TLSInfo{
		CertFile:      c.path(clientName + ".pem"),
		KeyFile:       c.path(clientName + ".key"),
		TrustedCAFile: c.path("ca.pem"),
	}.ClientConfig()
}
