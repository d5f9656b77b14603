// The seeds of the random tests are the same in each run, unless PROGLOG_SEED chooses others.

export const FIRST_SEED = Number(process.env["PROGLOG_SEED"] ?? 0);
if (!Number.isSafeInteger(FIRST_SEED) || FIRST_SEED < 0) throw new Error("PROGLOG_SEED must be a whole number");
