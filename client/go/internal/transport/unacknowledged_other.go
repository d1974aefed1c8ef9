//go:build !linux

package transport

import "net"

// unacknowledgedBytes is unknown on this system, so bytes count as delivered once the socket has taken them.
func unacknowledgedBytes(net.Conn) int64 { return 0 }
