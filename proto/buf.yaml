# Lint and compatibility rules. `python proto/gen.py --lint` and `--breaking` apply them.
version: v2
modules:
  - path: .
    excludes:
      - third_party
  # google/rpc/status.proto, which the contract imports; here so that nothing has to be fetched.
  - path: third_party
lint:
  use:
    - STANDARD
    # Every message, field and value says what it is.
    - COMMENTS
  except:
    # Published names: clients and workers of earlier versions call cronoq.v1.Tasks and its like.
    - SERVICE_SUFFIX
    # Published signatures answer with the value itself (TaskInfo, TaskResult, StatusEvent), take
    # Empty, and stream WorkerMessage against ServerMessage. Calls that are new follow them.
    - RPC_REQUEST_RESPONSE_UNIQUE
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
  ignore:
    - third_party
  disallow_comment_ignores: true
breaking:
  # Names are part of the promise too: callers compile against them and JSON shows them.
  use:
    - FILE
  except:
    # No release had Java options or Java stubs. The test that compiles the stubs pins their names.
    - FILE_SAME_JAVA_MULTIPLE_FILES
    - FILE_SAME_JAVA_OUTER_CLASSNAME
    - FILE_SAME_JAVA_PACKAGE
  ignore:
    - third_party
