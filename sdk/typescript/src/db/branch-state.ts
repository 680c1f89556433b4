/** What branch tables and messages both write into `verdict_branch`. */

/** The recorded state of a branch. The numbers are those of the column `state`. */
export enum State {
  Prepared = 0,
  ReadOnly = 1,
  Refused = 2,
  Committed = 3,
  /** If the branch was never prepared, this refuses a prepare that comes late. */
  RolledBack = 4,
  /** A step of a saga that has taken effect, and does not wait for the outcome. It can be undone. */
  Done = 6,
  /** A step of a saga that had taken effect, and was undone. */
  Undone = 7,
}
