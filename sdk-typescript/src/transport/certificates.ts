/** Reads certificate files, and tells when they have changed and whether they are usable (RR-20). */

import { createPrivateKey, X509Certificate } from "node:crypto";
import { readFileSync, statSync } from "node:fs";
import { checkServerIdentity, createSecureContext } from "node:tls";
import { isDeepStrictEqual } from "node:util";

import { type ChannelCredentials, credentials, type VerifyOptions } from "@grpc/grpc-js";

import type { Logger } from "../logger.js";
import type { TlsOptions } from "../options.js";
import { defaultRoots } from "./roots.js";

/** The TLS files of one client or worker. */
export class CertificateFiles {
  readonly #tls: TlsOptions;
  readonly #paths: readonly string[];
  readonly #logger: Logger;
  #loaded: { readonly version: string; readonly secrets: ChannelCredentials } | undefined;
  #refused: readonly unknown[] | undefined;

  constructor(tls: TlsOptions, logger: Logger) {
    this.#tls = tls;
    this.#paths = [tls.ca, tls.cert, tls.key].filter((path) => path !== undefined);
    this.#logger = logger;
  }

  /** Changes when a file does. */
  version(): string {
    return this.#paths.map(modifiedAt).join(" ");
  }

  /**
   * Returns the credentials for a new channel.
   *
   * @throws {Error} A file cannot be read.
   */
  credentials(address: string | undefined): ChannelCredentials {
    const version = `${this.version()} ${address ?? ""}`;
    // The system's roots are hundreds: too slow to parse at each reconnect.
    if (this.#tls.ca !== undefined || this.#loaded?.version !== version) {
      this.#loaded = { version, secrets: readTls(this.#tls, address) };
    }
    return this.#loaded.secrets;
  }

  /** Whether to leave a working connection for these files. If not, warns once per change. */
  areUsable(): boolean {
    // Times alone would miss a repair by chmod, or one within a tick of the clock.
    const state = [this.version(), ...this.#paths.map(contentsOf)];
    if (isDeepStrictEqual(state, this.#refused)) {
      return false;
    }
    try {
      check(this.#tls);
    } catch (error) {
      this.#refused = state;
      this.#logger.warn(
        `cannot use the changed TLS files: ${(error as Error).message}; keeping the connection`,
      );
      return false;
    }
    this.#refused = undefined;
    return true;
  }
}

/** Throws while a file is missing or incomplete, or the key is not the certificate's. */
function check(tls: TlsOptions): void {
  for (const path of [tls.ca, tls.cert, tls.key]) {
    if (path !== undefined && !isCompletePem(readFileSync(path, "latin1"))) {
      throw new Error(`${path} is not a complete PEM file`);
    }
  }
  if (tls.key !== undefined && tls.cert !== undefined) {
    const [key, cert] = [readFileSync(tls.key), readFileSync(tls.cert)];
    createSecureContext({ key, cert });
    if (keyTypesDiffer(key, cert)) {
      throw new Error(`${tls.key} is not the key of ${tls.cert}`);
    }
  }
}

/** True if the last block has ended and no other begins. TLS libraries may skip one that is cut. */
function isCompletePem(text: string): boolean {
  const lines = text.split("\n");
  const marker = lines.findLast((line) => /^-----(BEGIN|END)/.test(line))?.trimEnd() ?? "";
  const last = lines.at(-1) ?? "";
  return /^-----END.*-----$/.test(marker) && (last === "" || !"-----BEGIN".startsWith(last));
}

/** OpenSSL compares a key only with a certificate of the same type. */
function keyTypesDiffer(key: Buffer, cert: Buffer): boolean {
  try {
    const { publicKey } = new X509Certificate(cert);
    return publicKey.asymmetricKeyType !== createPrivateKey(key).asymmetricKeyType;
  } catch {
    return false; // Deno's `crypto` cannot parse a file that holds both.
  }
}

function modifiedAt(path: string): string {
  try {
    return statSync(path, { bigint: true }).mtimeNs.toString();
  } catch {
    return ""; // It is being replaced, or is out of reach; reading it reports which.
  }
}

function contentsOf(path: string): Buffer | undefined {
  try {
    return readFileSync(path);
  } catch {
    return undefined;
  }
}

/** With `address`, the server's certificate must have that in place of the server name. */
function readTls(tls: TlsOptions, address: string | undefined): ChannelCredentials {
  const [ca, key, cert] = [tls.ca, tls.key, tls.cert].map((path) =>
    path === undefined ? null : readFileSync(path),
  );
  const verify: VerifyOptions =
    address === undefined
      ? {}
      : { checkServerIdentity: (_, shown) => checkServerIdentity(address, shown) };
  return credentials.createSsl(ca ?? defaultRoots(), key, cert, verify);
}
