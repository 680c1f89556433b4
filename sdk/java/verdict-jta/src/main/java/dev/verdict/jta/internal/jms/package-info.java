/** The pool of JMS connections and sessions. It is no API, and can change in any release. */
package dev.verdict.jta.internal.jms;
