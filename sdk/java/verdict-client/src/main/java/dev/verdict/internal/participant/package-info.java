/** Locks for the calls of a participant. It is no API, and can change in any release. */
package dev.verdict.internal.participant;
