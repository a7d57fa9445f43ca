// Package suites says which of other people's tests are not run.
package suites

import (
	_ "embed"
	"regexp"
	"strings"
)

//go:embed exclusions.md
var document string

// Exclusions returns the names in the first column of the tables in a check's section of
// exclusions.md. So no test is left out without a reason in that document.
func Exclusions(check string) (names []string) {
	_, section, _ := strings.Cut(document, "\n## "+check+"\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, cell := range regexp.MustCompile(`(?m)^\|[^|]*`).FindAllString(section, -1) {
		for _, name := range regexp.MustCompile("`([^`]+)`").FindAllStringSubmatch(cell, -1) {
			names = append(names, name[1])
		}
	}
	return names
}
