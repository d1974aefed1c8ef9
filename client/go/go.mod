module kvorum.internal/kvorum.git/client/go

go 1.27

require (
	github.com/pelletier/go-toml/v2 v2.4.3
	github.com/zeebo/blake3 v0.3.0
)

require golang.org/x/sys v0.30.0 // indirect
