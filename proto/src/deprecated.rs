//! The names of release 0.1.0.

use crate::v1::{BranchInstruction, branch_instruction::Instruction};

#[doc(hidden)]
#[deprecated(note = "use `v1::BranchInstruction`")]
pub type BranchOrder = crate::v1::BranchInstruction;

#[doc(hidden)]
#[deprecated(note = "use `v1::OperatorNote`")]
pub type Word = crate::v1::OperatorNote;

#[doc(hidden)]
pub mod branch_order {
    #[doc(hidden)]
    #[deprecated(note = "use `v1::branch_instruction::Instruction`")]
    pub type Order = crate::v1::branch_instruction::Instruction;
}

impl BranchInstruction {
    #[doc(hidden)]
    #[deprecated(note = "use `instruction`")]
    pub fn order(&self) -> Instruction {
        self.instruction()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_instruction`")]
    pub fn set_order(&mut self, value: Instruction) {
        self.set_instruction(value)
    }
}
