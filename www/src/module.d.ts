// Types for the parts of the wasm-bindgen class (crate `proglog-wasm`) that this package uses.

/** A log's files; see wasm/src/bindgen.rs. */
export class Directory {
  constructor(name: string, copies: FileSystemSyncAccessHandle[], data: FileSystemSyncAccessHandle, numbers: Uint32Array);
  static dataNumber(name: string, copies: FileSystemSyncAccessHandle[], numbers: Uint32Array): number;
  numbered(): Uint32Array;
  adopt(number: number, handle: FileSystemSyncAccessHandle): void;
  takeUnneeded(): Uint32Array;
  names(): string[];
  isCopied(name: string): boolean;
  isSetAside(name: string): boolean;
  fileBytes(name: string): number;
  readFile(name: string, position: number, bytes: number): Uint8Array<ArrayBuffer>;
  importFile(name: string, bytes: Uint8Array, position: number): void;
  finishImport(): void;
  erase(): void;
  eraseLeftovers(): void;
  close(): void;
  free(): void;
}
