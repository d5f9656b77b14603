// Lets `await using` close an object.

/**
 * Older settings of TypeScript cannot name the symbol, so the method is declared only where they can.
 *
 * @typedef {SymbolConstructor extends { asyncDispose: infer S extends symbol } ? Record<S, () => Promise<void>> : {}} Disposal
 */

/** The base of classes with a method `close`. Where the symbol is missing, bundlers use the registered one. */
export const Closable = /** @type {new () => Disposal} */ (
  /** @type {unknown} */ (
    class {
      /** @this {{ close: () => Promise<void>, durableOffset?: bigint, nextOffset?: bigint }} */
      [Symbol.asyncDispose ?? Symbol.for("Symbol.asyncDispose")]() {
        return this.close().catch((error) => {
          // A failed write was already reported. If it has cost no acknowledged record, do not hide that error with this one.
          if (error.kind !== "Poisoned" || this.nextOffset === undefined || this.durableOffset !== this.nextOffset) throw error;
        });
      }
    }
  )
);
