/** The connections and routing keys that Spring binds to a thread. It is no API, and can change in any release. */
package dev.verdict.spring.internal.db;
