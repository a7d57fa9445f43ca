package cluster

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// reference is the path of the reference etcd, relative to the target directory.
const reference = "compat/bin/etcd"

// ParseArguments parses the command line of a check: `[BINARY] [--etcd]` and the given flags. It
// sets Options.Dir to target/compat/NAME, where NAME is the name of the flag set.
func ParseArguments(flags *flag.FlagSet, usage string) (Options, error) {
	return parse(flags, usage, flags.Bool("etcd", false, "check the reference etcd instead"))
}

// ParseArgumentsWithoutEtcd is like ParseArguments, but omits the --etcd option. It is for checks
// that always use both servers.
func ParseArgumentsWithoutEtcd(flags *flag.FlagSet, usage string) (Options, error) {
	return parse(flags, usage, new(bool))
}

func parse(flags *flag.FlagSet, usage string, isEtcd *bool) (options Options, err error) {
	flags.Usage = func() {
		fmt.Fprint(flags.Output(), usage)
		flags.PrintDefaults()
	}
	// Options may appear before and after the binary. Parse exits if an option is invalid.
	flags.Parse(os.Args[1:])
	if options.Program = flags.Arg(0); options.Program != "" {
		flags.Parse(flags.Args()[1:])
	}
	if flags.NArg() > 0 {
		return options, fmt.Errorf("unexpected argument %q; see --help", flags.Arg(0))
	}
	options.IsEtcd = *isEtcd
	target, err := targetDir()
	if err != nil {
		return options, err
	}
	options.Dir = filepath.Join(target, "compat", flags.Name())
	if options.Program == "" && options.IsEtcd {
		options.Program = filepath.Join(target, reference)
	} else if options.Program == "" {
		options.Program = filepath.Join(target, "debug/raft")
	}
	if options.Program, err = filepath.Abs(options.Program); err != nil {
		return options, err
	}
	if _, err := exec.LookPath(options.Program); err != nil {
		return options, fmt.Errorf("%w; the first argument is the path of the program raft", err)
	}
	return options, nil
}

// Reference returns the path of the reference etcd, which is the release that go.mod pins.
func Reference() (string, error) {
	target, err := targetDir()
	return filepath.Join(target, reference), err
}

func targetDir() (string, error) {
	// This program is in target/compat/bin.
	self, err := os.Executable()
	return filepath.Join(self, "../../.."), err
}
