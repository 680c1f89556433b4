package dev.verdict.quarkus.deployment;

import org.objectweb.asm.ClassVisitor;
import org.objectweb.asm.Opcodes;

/** Changes a class of Quarkus. Without the change, work would commit without Verdict, so the build then fails. */
abstract class Rewrite extends ClassVisitor {
    private int changes;

    Rewrite(ClassVisitor next) {
        super(Opcodes.ASM9, next);
    }

    final void countChange() {
        changes++;
    }

    /** Whether the class had the expected number of places to change. */
    boolean isComplete(int count) {
        return count == 1;
    }

    @Override
    public final void visitEnd() {
        if (!isComplete(changes)) {
            throw new IllegalStateException("verdict-quarkus does not support this version of Quarkus");
        }
        super.visitEnd();
    }
}
