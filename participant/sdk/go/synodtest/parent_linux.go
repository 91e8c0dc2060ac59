package synodtest

import (
	"os/exec"
	"syscall"
)

// stopWithParent stops the process even if the test binary exits without its cleanups, as it does after a timeout.
func stopWithParent(process *exec.Cmd) {
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
}
