package transport

import (
	"net"
	"syscall"
	"unsafe"
)

// unacknowledgedBytes returns how many written bytes the peer has not acknowledged, or 0 if that is unknown.
func unacknowledgedBytes(socket net.Conn) int64 {
	tcp, ok := socket.(*net.TCPConn)
	if !ok {
		return 0
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return 0
	}
	// A failure leaves the count at 0.
	var count int32
	_ = raw.Control(func(descriptor uintptr) {
		_, _, _ = syscall.Syscall(syscall.SYS_IOCTL, descriptor, syscall.TIOCOUTQ, uintptr(unsafe.Pointer(&count)))
	})
	return int64(count)
}
