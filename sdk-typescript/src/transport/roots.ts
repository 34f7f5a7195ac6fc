/** Finds the certificates to trust when no `ca` is given: Node alone ignores the system's. */

import { readFileSync } from "node:fs";
import tls from "node:tls";

const SYSTEM_BUNDLES = [
  "/etc/ssl/certs/ca-certificates.crt", // Debian, Ubuntu, Alpine, Arch
  "/etc/pki/tls/certs/ca-bundle.crt", // Fedora, RHEL
  "/etc/ssl/ca-bundle.pem", // openSUSE
  "/etc/ssl/cert.pem", // macOS, BSD
];

/** Returns Node's and the system's roots as PEM; null if the process was given a trust store. */
export function defaultRoots(): Buffer | null {
  const { env, execArgv } = process;
  const flags = [...execArgv, env["NODE_OPTIONS"]].join(" ");
  if (env["GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"] || /--use-(openssl|bundled|system)-ca/.test(flags)) {
    return null;
  }
  const roots = [
    ...tls.getCACertificates("default"),
    ...tls.getCACertificates("system"),
    // Node reads these variables only once, and `SSL_CERT_FILE` not on macOS or Windows.
    firstReadable([env["NODE_EXTRA_CA_CERTS"]]),
    firstReadable([env["SSL_CERT_FILE"], ...SYSTEM_BUNDLES]),
  ];
  return Buffer.from(roots.join("\n"));
}

function firstReadable(paths: readonly (string | undefined)[]): string {
  for (const path of paths.filter((each) => each !== undefined)) {
    try {
      return readFileSync(path, "utf8");
    } catch {
      // Another system's path.
    }
  }
  return "";
}
