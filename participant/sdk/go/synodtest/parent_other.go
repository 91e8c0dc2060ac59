//go:build !linux

package synodtest

import "os/exec"

func stopWithParent(*exec.Cmd) {}
