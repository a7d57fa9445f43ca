package main

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	namespaces "raft/compat/internal/cluster"
)

// A site holds what all runs share: the two server binaries, and a directory for certificates and
// logs.
type site struct {
	etcd, raft, folder string
	issuers            *x509.CertPool
}

func newSite(raft string) (*site, error) {
	raft, err := exec.LookPath(raft)
	if err != nil {
		return nil, fmt.Errorf("the first argument is the path of the program raft: %w", err)
	}
	own, err := os.Executable()
	if err != nil {
		return nil, err
	}
	bin := filepath.Dir(own)
	s := &site{filepath.Join(bin, "etcd"), raft, filepath.Join(bin, "../matrix"), x509.NewCertPool()}
	if err := cmp.Or(os.RemoveAll(s.folder), os.MkdirAll(s.folder, 0o755)); err != nil {
		return nil, err
	}
	return s, s.issueCertificates()
}

func (s *site) file(name string) string {
	return filepath.Join(s.folder, name)
}

func (s *site) folderOf(run run) string {
	return s.file(strings.ReplaceAll(run.name, "/", "-"))
}

// clientConfig returns a TLS configuration that presents the named client certificate, or no
// certificate if the name is "none".
func (s *site) clientConfig(name string) (*tls.Config, error) {
	config := &tls.Config{RootCAs: s.issuers}
	if name == "none" {
		return config, nil
	}
	shown, err := tls.LoadX509KeyPair(s.file(name+".pem"), s.file(name+".key"))
	// Always present the certificate. By default, Go presents it only if the server accepts its CA.
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &shown, nil }
	return config, err
}

func (s *site) issueCertificates() error {
	later := time.Now().AddDate(1, 0, 0)
	issuer, err := s.issue("issuer", "issuer", later, nil)
	if err != nil {
		return err
	}
	s.issuers.AddCert(issuer.Leaf)
	otherIssuer, err := s.issue("other-issuer", "other issuer", later, nil)
	if err != nil {
		return err
	}
	for _, name := range []string{"server", "client", "root", "alice", "outsider"} {
		if _, err := s.issue(name, name, later, issuer); err != nil {
			return err
		}
	}
	if _, err := s.issue("expired", "client", time.Now().Add(-time.Hour), issuer); err != nil {
		return err
	}
	_, err = s.issue("forged", "client", later, otherIssuer)
	return err
}

// issue creates a certificate, and writes NAME.pem and NAME.key. If issuer is nil, it creates a
// self-signed CA certificate.
func (s *site) issue(name, commonName string, end time.Time, issuer *tls.Certificate) (*tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: commonName}, NotBefore: end.AddDate(-2, 0, 0), NotAfter: end,
		IsCA: issuer == nil, BasicConstraintsValid: true,
	}
	if name == "server" {
		template.IPAddresses = []net.IP{net.ParseIP(namespaces.ClientIP)}
	}
	issuer = cmp.Or(issuer, &tls.Certificate{Leaf: template, PrivateKey: key})
	signed, signError := x509.CreateCertificate(rand.Reader, template, issuer.Leaf, key.Public(), issuer.PrivateKey)
	encodedKey, keyError := x509.MarshalPKCS8PrivateKey(key)
	certificatePEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed})
	keyPEM := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: encodedKey})
	pair, pairError := tls.X509KeyPair(certificatePEM, keyPEM)
	return &pair, cmp.Or(signError, keyError, pairError,
		os.WriteFile(s.file(name+".pem"), certificatePEM, 0o644), os.WriteFile(s.file(name+".key"), keyPEM, 0o600))
}
