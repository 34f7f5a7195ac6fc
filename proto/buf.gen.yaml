# The Go, TypeScript and Rust code. proto/gen.py calls this with its pinned plugins on the path;
# output directories are relative to the root of the repository. Python is not here: its protoc
# comes with grpcio-tools.
version: v2
inputs:
  - directory: .
    paths:
      - cronoq
plugins:
  - local: protoc-gen-go
    out: sdk-go
    opt: module=github.com/cronoq/cronoq/sdk-go
  - local: protoc-gen-go-grpc
    out: sdk-go
    opt: module=github.com/cronoq/cronoq/sdk-go

  - local: protoc-gen-ts_proto
    out: sdk-typescript/src/gen
    # The error status and what it is made of are generated along.
    include_imports: true
    include_wkt: true
    opt:
      - esModuleInterop=true
      - importSuffix=.js
      - outputServices=grpc-js
      # 64-bit numbers never become `number`.
      - forceLong=bigint
      # One field that says which member is set, and narrows.
      - oneof=unions-value
      # A plain object would lose the key "__proto__".
      - useMapType=true
      # Values that are newer than this code stay what they are.
      - unrecognizedEnum=false
      - removeEnumPrefix=true
      # The type that this would add does not compile with TypeScript 7.
      - useExactTypes=false
      # Nothing here speaks protobuf's JSON.
      - outputJsonMethods=false

  - local: protoc-gen-prost
    out: sdk-rust/src/gen
    opt:
      # Payloads and outputs are slices of the message that carried them.
      - bytes=.cronoq.v1
      - extern_path=.google.rpc=::tonic_types::pb
      - flat_output_dir
  - local: protoc-gen-tonic
    out: sdk-rust/src/gen
    opt:
      - flat_output_dir
      - extern_path=.google.rpc=::tonic_types::pb
